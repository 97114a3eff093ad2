package main

import (
	"context"
	"encoding/json"
	"errors"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/tests/interop"
)

type listArgs struct {
	Status       []string
	DefinitionID *string `json:"definition_id"`
	RootsOnly    bool    `json:"roots_only"`
	Limit        int
	Cursor       *string
}

// summaryRow is harel's ExecutionSummary.
type summaryRow struct {
	ID           string       `json:"id"`
	DefinitionID string       `json:"definition_id"`
	Status       string       `json:"status"`
	Outcome      *string      `json:"outcome"`
	ActivePath   *string      `json:"active_path"`
	Version      int64        `json:"version"`
	ParentID     *string      `json:"parent_id"`
	FinishedAt   *json.Number `json:"finished_at"`
}

type page struct {
	Items []summaryRow `json:"items"`
	Next  *string      `json:"next"`
}

func (b *bridge) list(ctx context.Context, args listArgs) (page, error) {
	opts := mongostore.ListOptions{Statuses: args.Status, RootsOnly: args.RootsOnly, Limit: args.Limit}
	if args.DefinitionID != nil {
		opts.DefinitionID = *args.DefinitionID
	}
	if args.Cursor != nil {
		opts.Cursor = *args.Cursor
	}
	found, err := b.store.List(ctx, opts)
	if err != nil {
		return page{}, err
	}
	out := page{Items: []summaryRow{}, Next: orNull(found.Next)}
	for _, item := range found.Items {
		r, err := b.toSummaryRow(ctx, item)
		if err != nil {
			return page{}, err
		}
		out.Items = append(out.Items, r)
	}
	return out, nil
}

// toSummaryRow converts a Summary. It takes finished_at from the snapshot, where harel's runner sets it,
// because Summary.FinishedAt uses the store's clock and is also set for FAILED.
func (b *bridge) toSummaryRow(ctx context.Context, item mongostore.Summary) (summaryRow, error) {
	var exe interop.Execution
	if err := errors.Join(item.Err, b.store.Load(ctx, item.ID, &exe)); err != nil {
		return summaryRow{}, err
	}
	return summaryRow{
		ID: item.ID, DefinitionID: item.DefinitionID, Status: item.Status, Version: item.Version,
		Outcome: orNull(item.Outcome), ActivePath: orNull(item.ActivePath), ParentID: orNull(item.ParentID),
		FinishedAt: exe.FinishedAt,
	}, nil
}

func orNull(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}

func (b *bridge) idsWithPrefix(ctx context.Context, args struct{ Prefix string }) ([]string, error) {
	ids := []string{}
	for item, err := range b.store.All(ctx, mongostore.ListOptions{IDPrefix: args.Prefix}) {
		if err != nil {
			return nil, err
		}
		ids = append(ids, item.ID)
	}
	return ids, nil
}

// purge deletes an execution if it is still at the given version. harel also expects events addressed to the
// execution to be removed, even if it no longer exists. Delete removes only the execution's document and
// trace counter, so purge acknowledges those events itself.
func (b *bridge) purge(ctx context.Context, args idArgs) (bool, error) {
	err := b.store.Delete(ctx, args.ID, args.Version)
	if errors.Is(err, mongostore.ErrConflict) && !errors.Is(err, mongostore.ErrNotFound) {
		return false, nil
	}
	if err != nil && !errors.Is(err, mongostore.ErrNotFound) {
		return false, err
	}
	deleted := err == nil
	pending, err := b.store.PendingOutbox(ctx, noLimit)
	if err != nil {
		return false, err
	}
	var addressed []mongostore.OutboxEntry
	for _, e := range pending {
		if e.TargetID == args.ID {
			addressed = append(addressed, e)
		}
	}
	return deleted, b.store.AckOutbox(ctx, addressed...)
}
