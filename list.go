package mongostore

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// ListOptions filters a listing. Zero fields do not filter.
type ListOptions struct {
	// DefinitionID and ParentID match exactly; IDPrefix matches the start of the ID.
	DefinitionID, ParentID, IDPrefix string
	// Statuses selects executions with any of these statuses. Nil selects all; an empty non-nil slice selects
	// none.
	Statuses []string
	// Labels selects executions that have all of these labels; see Labeled.
	Labels map[string]string
	// RootsOnly excludes executions that have a parent.
	RootsOnly bool
	// Paused selects the executions that Store.Pause has paused. The cost of each page is then proportional to
	// the number of executions that are paused or have pending entries.
	Paused bool
	// UpdatedBefore and FinishedBefore select executions known to have been updated or finished before that
	// time. Their cost is proportional to the number of executions that the other filters match.
	UpdatedBefore, FinishedBefore time.Time
	// Limit is the maximum number of items per page. 0 means 100. It must not be negative.
	Limit int
	// Cursor is the Next of the previous page, or empty for the first page.
	Cursor string
}

// Page is one page of a listing, ordered by ID.
type Page struct {
	Items []Summary
	// Next is the cursor of the next page, or empty on the last page.
	Next string
}

// Summary describes one execution in a listing, without its data. It deliberately is not an Execution,
// because committing a Summary would erase the stored data.
type Summary struct {
	ID, DefinitionID, ParentID, Status, Outcome, ActivePath string
	Version                                                 int64
	// UpdatedAt and FinishedAt come from the clock of the store that wrote them. They are zero if unknown.
	UpdatedAt, FinishedAt time.Time
	// PausedAt is when Store.Pause paused the execution, or zero if it is not paused.
	PausedAt time.Time
	// PausedAfterRestore is true if the command "mongostore after-restore -pause" paused the execution. Calling
	// Store.Pause on such an execution makes the pause an ordinary one, and returns true.
	PausedAfterRestore bool
	// Err is a *DamagedError if the document is unreadable, and only ID is set then. Otherwise it is nil.
	Err error

	labels document.Labels
}

const (
	defaultPageSize = 100
	maxQueryLimit   = 1 << 30 // the server takes 32-bit limits
)

// List returns one page of executions, in ID order. An execution that exists during the whole listing appears exactly
// once, regardless of concurrent inserts and deletes. A damaged document is returned as a row with Err set.
//
// The cost of a page depends on its size, not on its position. With several filters, the cost also depends on the most
// selective one. If the Python library harel writes to the store, most filters need Adopt; see
// docs/harel.md#sharing-a-database.
//
// Returns ErrInvalid if opts is invalid, or the cursor is malformed or belongs to another filter.
func (s *Store) List(ctx context.Context, opts ListOptions) (*Page, error) {
	limit, err := validateAndDefaultLimit("ListOptions.Limit", opts.Limit)
	if err != nil {
		return nil, err
	}
	if err := opts.validate(); err != nil {
		return nil, err
	}
	after, reason := cursor.Decode(opts.Cursor, opts.filterDigest())
	if reason != "" {
		return nil, invalidFieldError("ListOptions.Cursor", reason)
	}
	items, err := s.readSummaries(withoutSession(ctx), opts, after, limit+1)
	if err != nil {
		return nil, wrapDriverError("list", "", err)
	}
	page := &Page{Items: items}
	if len(items) > limit {
		page.Items = items[:limit]
		page.Next = cursor.Encode(items[limit-1].ID, opts.filterDigest())
	}
	return page, nil
}

// All iterates over all pages of List, starting at opts.Cursor, with opts.Limit as the page size. An error
// ends the iteration; a damaged document does not.
func (s *Store) All(ctx context.Context, opts ListOptions) iter.Seq2[Summary, error] {
	return func(yield func(Summary, error) bool) {
		for {
			page, err := s.List(ctx, opts)
			if err != nil {
				yield(Summary{}, err)
				return
			}
			for _, item := range page.Items {
				if !yield(item, nil) {
					return
				}
			}
			opts.Cursor = page.Next
			if page.Next == "" {
				return
			}
		}
	}
}

func validateAndDefaultLimit(field string, limit int) (int, error) {
	if limit < 0 {
		return 0, invalidFieldError(field, "must not be negative")
	}
	return min(cmp.Or(limit, defaultPageSize), maxQueryLimit), nil
}

func (o ListOptions) validate() error {
	for _, f := range []struct{ name, value string }{
		{"ListOptions.DefinitionID", o.DefinitionID}, {"ListOptions.ParentID", o.ParentID}, {"ListOptions.IDPrefix", o.IDPrefix},
	} {
		if err := validateOptionalText(f.name, f.value); err != nil {
			return err
		}
	}
	for i, status := range o.Statuses {
		if err := validateOptionalText(fmt.Sprintf("ListOptions.Statuses[%d]", i), status); err != nil {
			return err
		}
	}
	if err := validateLabels("ListOptions.Labels", o.Labels); err != nil {
		return err
	}
	if o.RootsOnly && o.ParentID != "" {
		return invalidFieldError("ListOptions.RootsOnly", "must not be set together with ParentID")
	}
	return nil
}

// filterDigest hashes the filter, so that a cursor from another filter can be rejected.
func (o ListOptions) filterDigest() []byte {
	optional := "" // these filters add nothing to the hash when unset, so that the cursors that users have kept stay valid
	if len(o.Labels) > 0 {
		optional = fmt.Sprintf(" %q", o.Labels)
	}
	if o.Paused {
		optional += " paused"
	}
	return cursor.Digest("%q %q %q %q %t %d %d%s", o.DefinitionID, o.ParentID, o.IDPrefix, o.Statuses, o.RootsOnly,
		o.UpdatedBefore.UnixMicro(), o.FinishedBefore.UnixMicro(), optional)
}

// readSummaries lists the matching executions after the given ID, until it has enough or none are left. The
// server cannot fully filter documents of the Python library harel, so this may take several queries.
func (s *Store) readSummaries(ctx context.Context, opts ListOptions, afterID string, want int) ([]Summary, error) {
	if opts.Statuses != nil && len(opts.Statuses) == 0 {
		return nil, nil
	}
	listing := document.Listing{
		DefinitionID: opts.DefinitionID, ParentID: opts.ParentID, IDPrefix: opts.IDPrefix, Statuses: opts.Statuses,
		Labels: opts.Labels, RootsOnly: opts.RootsOnly, Paused: opts.Paused, UpdatedBefore: opts.UpdatedBefore, FinishedBefore: opts.FinishedBefore,
	}
	var items []Summary
	// After the first query, read at least a default page, to avoid many small queries.
	for missing := want; ; missing = max(want-len(items), defaultPageSize) {
		docs, err := s.findExecutionDocs(ctx, listing.Query(afterID, missing))
		if err != nil {
			return nil, err
		}
		for _, doc := range docs {
			id, _ := doc.Lookup("_id").StringValueOK()
			r := document.Read(id, doc)
			afterID = id
			if row := decodeSummary(r); row.Err != nil || listing.Matches(r.Row()) {
				items = append(items, row)
				s.reportDamage(row.Err)
			}
		}
		if len(items) >= want || len(docs) < missing {
			return items, nil
		}
	}
}

// decodeSummary returns a document's listing row, normally from the document's top-level fields. The Python
// library harel does not maintain those fields. If harel wrote the document, the values come from the
// serialized execution stored in it.
func decodeSummary(r *document.Reader) Summary {
	version := r.Version()
	row := r.Row()
	labels := r.Labels()
	if err := errorIfDocumentDamaged(r); err != nil {
		return Summary{ID: r.ID, Err: err}
	}
	return Summary{
		ID: r.ID, DefinitionID: row.DefinitionID, ParentID: row.ParentID, Status: row.Status, Outcome: row.Outcome, ActivePath: row.ActivePath,
		Version: version, UpdatedAt: timeOrZero(row.Updated), FinishedAt: timeOrZero(row.Finished),
		PausedAt: pausedAt(r.Document()), PausedAfterRestore: document.IsPausedAfterRestore(r.Document()), labels: labels,
	}
}

func timeOrZero(seconds *float64) time.Time {
	if seconds == nil {
		return time.Time{}
	}
	return document.Time(*seconds)
}

func (s *Store) reportDamage(err error) {
	if damage, ok := err.(*DamagedError); ok {
		s.cfg.OnDamaged(damage)
	}
}

// findPage returns as many results of q as fit into one 16 MiB reply. q must have a limit. Reading one reply
// at a time bounds the memory and the duration of each step of a scan, however large the documents are. If
// more is true, the page is not empty and the query may have further results.
func (s *Store) findPage(ctx context.Context, q document.Query) (page []bson.Raw, more bool, err error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	opts := options.Find().SetProjection(q.Fields).SetSort(q.Sort).SetLimit(int64(q.Limit)).SetBatchSize(rawbson.MaxBatchSize)
	cursor, err := s.executions.Find(ctx, q.Filter, opts)
	if err != nil {
		return nil, false, err
	}
	page, truncated, err := rawbson.FirstBatch(ctx, cursor)
	return page, truncated || len(page) == q.Limit, err
}
