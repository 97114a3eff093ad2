package main

import (
	"context"
	"errors"
	"iter"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/document"
)

// summaryPages yields the pages of a listing. A page may be empty although more follow. An error ends the listing.
type summaryPages = iter.Seq2[[]mongostore.Summary, error]

// listPages lists the executions that match opts, in ID order.
func (x *executionBackend) listPages(ctx context.Context, opts mongostore.ListOptions) summaryPages {
	if opts.Paused {
		return x.listPaused(ctx, opts)
	}
	return followCursors(ctx, opts, x.List)
}

func followCursors(
	ctx context.Context, opts mongostore.ListOptions, list func(context.Context, mongostore.ListOptions) (*mongostore.Page, error),
) summaryPages {
	return func(yield func([]mongostore.Summary, error) bool) {
		for {
			page, err := list(ctx, opts)
			if err != nil {
				yield(nil, err)
				return
			}
			if !yield(page.Items, nil) || page.Next == "" {
				return
			}
			opts.Cursor = page.Next
		}
	}
}

// listPaused lists paused executions in ID order. No index has them in that order, so each call of List examines all of them. listPaused
// therefore calls List only for the first page. It then reads the remaining IDs once, and fetches those executions in batches.
func (x *executionBackend) listPaused(ctx context.Context, opts mongostore.ListOptions) summaryPages {
	const pageSize = 1000
	return func(yield func([]mongostore.Summary, error) bool) {
		first, err := x.List(ctx, opts)
		if err != nil {
			yield(nil, err)
			return
		}
		if first.Next == "" {
			yield(first.Items, nil)
			return
		}
		lastID := first.Items[len(first.Items)-1].ID
		if !yield(first.Items, nil) {
			return
		}
		ids, err := x.runQueries().PausedIDs(ctx, document.Listing{
			DefinitionID: opts.DefinitionID, ParentID: opts.ParentID, IDPrefix: opts.IDPrefix, Labels: opts.Labels, Statuses: opts.Statuses,
		}, lastID)
		if err != nil {
			yield(nil, err)
			return
		}
		for some := range slices.Chunk(ids, pageSize) {
			if items, err := x.readMatching(ctx, some, opts); !yield(items, err) || err != nil {
				return
			}
		}
	}
}

// readMatching returns the executions with these IDs that match opts. Like List, it warns of a damaged execution and includes it.
func (x *executionBackend) readMatching(ctx context.Context, ids []string, opts mongostore.ListOptions) ([]mongostore.Summary, error) {
	rows, err := x.runQueries().Find(ctx, ids)
	var items []mongostore.Summary
	for _, row := range rows {
		var damage *mongostore.DamagedError
		if errors.As(row.Err, &damage) {
			x.app.warnDamagedDocument(damage)
		}
		if damage != nil || matchesListOptions(row.Summary, opts) {
			items = append(items, row.Summary)
		}
	}
	return items, err
}

// listFinished is like List, but returns finished executions, the most recent first. No index has both that order and the filters, so it
// filters each page itself. A page may therefore be empty although more follow.
func (x *executionBackend) listFinished(ctx context.Context, opts mongostore.ListOptions) (*mongostore.Page, error) {
	const pageSize = 500
	page, err := x.RecentlyFinished(ctx, opts.Cursor, pageSize)
	if err == nil {
		page.Items = slices.DeleteFunc(page.Items, func(s mongostore.Summary) bool { return !matchesListOptions(s, opts) })
	}
	return page, err
}

func matchesListOptions(s mongostore.Summary, opts mongostore.ListOptions) bool {
	for key, want := range opts.Labels {
		if value, ok := s.Labels()[key]; !ok || value != want {
			return false
		}
	}
	return (opts.Statuses == nil || slices.Contains(opts.Statuses, s.Status)) &&
		(opts.DefinitionID == "" || s.DefinitionID == opts.DefinitionID) &&
		(opts.ParentID == "" || s.ParentID == opts.ParentID) &&
		(!opts.Paused || !s.PausedAt.IsZero()) &&
		strings.HasPrefix(s.ID, opts.IDPrefix)
}
