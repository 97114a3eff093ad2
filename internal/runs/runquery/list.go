package runquery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// Filter selects runs. Zero fields do not filter.
type Filter struct {
	Workflow, IDPrefix, ParentID string
	Statuses                     []string
	Labels                       map[string]string
	// From and Before select the runs that started in [From, Before). If either is set, runs without a start time are left out.
	From, Before time.Time
	// TopLevel leaves out the runs whose parent is in the same queue.
	TopLevel bool
	// WithoutSchedules leaves out the internal runs that hold the state of schedules.
	WithoutSchedules bool
	// StartsFromLabels makes a newest-first listing use the index of labels, even if many runs have the Labels. Otherwise a listing of one
	// customer's runs could examine the runs of all other customers, and its cursors would reveal their start times.
	StartsFromLabels bool
}

// Matches reports whether f selects r. The Summary of a damaged run is unknown, so such a run passes all conditions except Labels and
// WithoutSchedules. If it also passed Labels, one customer's list would show the damaged runs of all other customers.
func (f Filter) Matches(r Row) bool {
	for _, label := range document.EncodeLabels(f.Labels) {
		if !slices.Contains(r.storedLabels, label) {
			return false
		}
	}
	if f.WithoutSchedules && r.IsSchedule() {
		return false
	}
	if r.Err != nil {
		return true
	}
	isInPeriod := !r.StartedAt.IsZero() && !r.StartedAt.Before(f.From) && (f.Before.IsZero() || r.StartedAt.Before(f.Before))
	return (f.Workflow == "" || r.DefinitionID == f.Workflow) && strings.HasPrefix(r.ID, f.IDPrefix) &&
		(f.ParentID == "" || r.ParentID == f.ParentID) && (len(f.Statuses) == 0 || slices.Contains(f.Statuses, r.Status)) &&
		(!f.filtersByStartTime() || isInPeriod) && (!f.TopLevel || r.Kind != KindChild)
}

func (f Filter) filtersByStartTime() bool { return !f.From.IsZero() || !f.Before.IsZero() }

// cursorDigest returns the hash that ties a cursor to this filter. It omits From and Before, because a filter such as "the last hour" has
// new times in every request. If they were hashed, the request for the second page would have its cursor rejected.
func (f Filter) cursorDigest() []byte {
	return cursor.Digest("runs %q %q %q %q %q %t", f.Workflow, f.IDPrefix, f.ParentID, f.Statuses, f.Labels, f.TopLevel)
}

// Page is one page of the runs that List returns.
type Page struct {
	Rows []Row
	// Next is the cursor of the next page, or empty on the last page.
	Next string
	// IsCutShort means that List examined its maximum number of runs before the page was full. Next continues the search.
	IsCutShort bool
	// IsByID means that the runs are sorted by ID instead of newest first. That happens if the filter has an IDPrefix or a ParentID, or if
	// the index for sorting by start time is missing, which LacksIndex reports.
	IsByID, LacksIndex bool

	lastRow, lastExamined listPosition
}

// List returns up to limit runs, newest first unless Page.IsByID is set. Runs without a start time come last. List stops after examining
// about maxExamined runs. after is Page.Next of the previous page, or empty. Returns ErrInvalid if f is invalid, or if after belongs to
// another filter.
func (q *Queue) List(ctx context.Context, f Filter, after string, limit, maxExamined int) (*Page, error) {
	// Let Store.List validate the filter. With an empty list of statuses, it sends no query.
	none := mongostore.ListOptions{
		DefinitionID: f.Workflow, IDPrefix: f.IDPrefix, ParentID: f.ParentID, Labels: f.Labels, Statuses: []string{},
	}
	if _, err := q.store.List(ctx, none); err != nil {
		return nil, err
	}
	at, err := decodeCursor(after, f.cursorDigest())
	if err != nil {
		return nil, err
	}
	if f.IDPrefix == "" && f.ParentID == "" && at.phase != phaseByID {
		page, err := q.ListNewestFirst(ctx, f, after, limit, maxExamined)
		if !errors.Is(err, errIndexMissing) {
			return page, err
		}
		at = listPosition{}
	}
	page, err := fillPage(q.idOrderReader(ctx, f), f, at, limit, maxExamined)
	if err != nil {
		return nil, err
	}
	page.IsByID = true
	page.LacksIndex = f.IDPrefix == "" && f.ParentID == ""
	return page, nil
}

// ListNewestFirst is like List, but returns an error instead of sorting by ID if an index is missing. f must be valid, and have neither an
// IDPrefix nor a ParentID. Its cursors reveal no ID of a run that f rejects.
func (q *Queue) ListNewestFirst(ctx context.Context, f Filter, after string, limit, maxExamined int) (*Page, error) {
	at, err := decodeCursor(after, f.cursorDigest())
	if err != nil {
		return nil, err
	}
	next, err := q.newestFirstReader(ctx, f, maxExamined)
	if err != nil {
		return nil, err
	}
	_, sealedID, _ := strings.Cut(after, sealedIDSeparator)
	page, err := q.fillPageHidingSkippedRuns(ctx, next, f, at, sealedID, limit, maxExamined)
	if errors.Is(err, errIndexMissing) {
		name := q.storeInternals.Executions().Name()
		return nil, fmt.Errorf("flow: list the runs in %s: %w; call Engine.Setup, or wait until its index build has finished", name, err)
	}
	return page, err
}

// candidateReader returns the next n runs after a position, or fewer at the end. The caller must still check them with Filter.Matches.
type candidateReader func(after listPosition, n int) ([]candidateRun, error)

type candidateRun struct {
	Row
	position listPosition
}

func fillPage(next candidateReader, f Filter, at listPosition, limit, maxExamined int) (*Page, error) {
	const maxBatchSize = 1000
	page := new(Page)
	examined := 0
	for n := min(limit+1, maxBatchSize); ; n = min(4*n, maxBatchSize, maxExamined-examined) {
		candidates, err := next(at, n)
		if err != nil {
			return nil, err
		}
		for _, c := range candidates {
			if isMatch := f.Matches(c.Row); isMatch && len(page.Rows) == limit {
				page.Next = at.encodeCursor(f.cursorDigest())
				return page, nil
			} else if isMatch {
				page.Rows = append(page.Rows, c.Row)
				page.lastRow = c.position
			}
			at = c.position
			page.lastExamined = at
		}
		if len(candidates) < n {
			return page, nil
		}
		examined += n
		if examined >= maxExamined {
			page.Next = at.encodeCursor(f.cursorDigest())
			page.IsCutShort = len(page.Rows) < limit
			return page, nil
		}
	}
}

// idOrderReader returns a reader of runs in ID order. Its query has only those conditions of f that one index covers. With all conditions,
// the server could scan a million runs to find n that match.
func (q *Queue) idOrderReader(ctx context.Context, f Filter) candidateReader {
	listing := document.Listing{IDPrefix: f.IDPrefix}
	switch {
	case f.ParentID != "":
		listing.ParentID = f.ParentID
	case len(f.Labels) > 0:
		listing.Labels = firstLabel(f.Labels)
	default:
		listing.DefinitionID = f.Workflow
		listing.Statuses = keepValidStatuses(f.Statuses)
	}
	return func(after listPosition, n int) (found []candidateRun, _ error) {
		docs, err := q.findRuns(ctx, listing.Query(after.runID, n).WithFields(rowProjection))
		for _, r := range q.decodeRows(docs) {
			found = append(found, candidateRun{r, listPosition{phase: phaseByID, runID: r.ID}})
		}
		return found, err
	}
}

// keepValidStatuses drops the statuses that no run can have. If all are invalid, it returns a placeholder that matches no run, because an
// empty list would match every run.
func keepValidStatuses(statuses []string) []string {
	known := slices.DeleteFunc(slices.Clone(Statuses), func(s string) bool { return !slices.Contains(statuses, s) })
	if len(known) == 0 && len(statuses) > 0 {
		return []string{"none"}
	}
	return known
}

// Find returns the runs with these IDs that exist, in ID order.
func (q *Queue) Find(ctx context.Context, ids []string) ([]Row, error) {
	if len(ids) == 0 {
		return nil, nil
	}
	docs, err := q.findRuns(ctx, document.Query{Filter: document.AnyID(ids), Fields: rowProjection, Sort: document.OnlyID})
	return q.decodeRows(docs), err
}

// Children returns up to limit runs of this queue whose parent's ID is in parents, sorted by the parent's ID and then by their own ID.
func (q *Queue) Children(ctx context.Context, parents []string, limit int) ([]Row, error) {
	if len(parents) == 0 {
		return nil, nil
	}
	filter := rawbson.Op("parent_id", rawbson.Op("$in", parents))
	sort := indexes.Ascending("parent_id", "_id")
	docs, err := q.findRuns(ctx, document.Query{Filter: filter, Fields: rowProjection, Sort: sort, Limit: limit})
	return q.decodeRows(docs), err
}
