package mongostore

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file has the admin queries for leased, paused, recently finished and blocked executions. Leases are not indexed,
// because every claim would have to update that index. The queries search bounded parts of the due_at index instead.

const (
	maxDocumentsPerScan    = 1000
	maxUsualLeaseSeconds   = 300 // a scan that reaches a due_at this far in the future is assumed to have seen all leases
	maxDocumentsPerDueScan = maxDocumentsPerScan / 2
)

// scanActivity reads the lease and paused_at fields of the executions that are most likely to be leased or paused. The
// result complete is false if the scan may have missed such an execution.
func (q adminQueries) scanActivity(ctx context.Context, now float64) (docs []bson.Raw, complete bool, err error) {
	due, next, paused := document.ActivityQueries(now, maxDocumentsPerDueScan)
	complete = true
	seen := map[string]bool{}
	for _, query := range []document.Query{due, next, paused} {
		found, err := q.findExecutionDocs(ctx, query)
		if err != nil {
			return nil, false, err
		}
		if len(found) == query.Limit {
			last, _ := document.ReadSeconds(found[len(found)-1].Lookup("due_at"))
			complete = complete && last > now+maxUsualLeaseSeconds
		}
		for _, doc := range found {
			if id := rawbson.String(doc.Lookup("_id")); id != "" && !seen[id] {
				docs = append(docs, doc)
				seen[id] = true
			}
		}
	}
	return docs, complete, nil
}

// findActive reads up to limit of the executions that scanActivity finds. The function since reports whether to include an
// execution, and returns the time to sort it by. The earliest come first. The bool result is false if more executions may match.
func (q adminQueries) findActive(ctx context.Context, now float64, limit int, fields bson.D, since func(bson.Raw) (float64, bool)) ([]bson.Raw, bool, error) {
	oldestFirst := func(docs []bson.Raw) []bson.Raw {
		docs = slices.DeleteFunc(docs, func(doc bson.Raw) bool { _, ok := since(doc); return !ok })
		slices.SortFunc(docs, func(a, b bson.Raw) int {
			atA, _ := since(a)
			atB, _ := since(b)
			return cmp.Or(cmp.Compare(atA, atB), cmp.Compare(rawbson.String(a.Lookup("_id")), rawbson.String(b.Lookup("_id"))))
		})
		return docs
	}
	docs, complete, err := q.scanActivity(ctx, now)
	docs = oldestFirst(docs)
	if err != nil || len(docs) == 0 || limit < 1 {
		return nil, complete && len(docs) == 0, err
	}
	var ids []string
	for _, doc := range docs[:min(len(docs), limit, maxDocumentsPerScan)] {
		ids = append(ids, rawbson.String(doc.Lookup("_id")))
	}
	ids = mongox.SplitBatches(ids, estimateIDBytes)[0]
	found, err := q.findExecutionDocs(ctx, document.Query{Filter: document.AnyID(ids), Fields: fields})
	return oldestFirst(found), complete && len(ids) == len(docs), err
}

// InProgress returns up to limit leased executions, longest leased first. The result complete is false if there may be
// more. The search ends after 500 due executions and 500 that are due next.
func (q adminQueries) InProgress(ctx context.Context, limit int) (leased []hook.Leased[Summary, Entry], complete bool, err error) {
	now := q.now()
	docs, complete, err := q.findActive(withoutSession(ctx), now, limit, document.SummaryAndFirstEntryFields, func(doc bson.Raw) (float64, bool) {
		lease := document.LeaseOf(doc)
		running, _ := document.RunningSince(doc, now)
		return cmp.Or(running, lease.ClaimedAt, now), lease.IsHeld(now)
	})
	for _, doc := range docs {
		r := document.ReadFound(doc)
		lease := document.LeaseOf(doc)
		rules := &q.documentRules
		if _, timerHasPassed := document.PassedLease(doc); timerHasPassed {
			rules = rules.OnlyTimers()
		}
		l := hook.Leased[Summary, Entry]{Summary: decodeSummary(r), Entry: q.firstDueEntry(r.ID, doc, rules.ReadPending(doc, now)), Attempt: max(lease.Attempts, 1), Until: document.Time(lease.Until)}
		if running, _ := document.RunningSince(doc, now); cmp.Or(running, lease.ClaimedAt) != 0 {
			l.Since = document.Time(cmp.Or(running, lease.ClaimedAt))
		}
		leased = append(leased, l)
	}
	return leased, complete, wrapDriverError("list leased executions", "", err)
}

// Paused returns up to limit paused executions, longest paused first. Unlike List, it reads at most 500 of them. It
// finds them by the special due_at that a pause stores, so it can miss an execution whose due_at a commit has lowered,
// until a relay restores that field.
func (q adminQueries) Paused(ctx context.Context, limit int) (paused []Summary, err error) {
	docs, _, err := q.findActive(withoutSession(ctx), q.now(), limit, document.RowFields, document.PausedSince)
	for _, doc := range docs {
		paused = append(paused, decodeSummary(document.ReadFound(doc)))
	}
	return paused, wrapDriverError("list paused executions", "", err)
}

var finishedCursorFilterHash = cursor.Digest("finished")

// RecentlyFinished returns a page of finished executions, newest first. Documents that hold only trace steps also have
// a finished_at, and are skipped. A page can therefore be short although Next is set.
func (q adminQueries) RecentlyFinished(ctx context.Context, after string, limit int) (*Page, error) {
	limit, err := validateAndDefaultLimit("limit", limit)
	if err != nil {
		return nil, err
	}
	last, reason := decodeTimeCursor(after, finishedCursorFilterHash, "the list of finished executions")
	if reason != "" {
		return nil, invalidFieldError("cursor", reason)
	}
	docs, err := q.findExecutionDocs(withoutSession(ctx), document.RecentlyFinishedQuery(last.seconds, last.executionID, limit+1))
	if err != nil {
		return nil, wrapDriverError("list finished executions", "", err)
	}
	page := &Page{}
	for _, doc := range docs[:min(len(docs), limit)] {
		r := document.ReadFound(doc)
		last.executionID = r.ID
		last.seconds, _ = r.Seconds("finished_at")
		if r.IsStub() {
			continue
		}
		if row := decodeSummary(r); row.Err != nil || !row.FinishedAt.IsZero() {
			page.Items = append(page.Items, row)
		}
	}
	if len(docs) > limit {
		page.Next = last.encode(finishedCursorFilterHash)
	}
	return page, nil
}

const maxDescendantDepth = 10

// FindBlockedDescendants returns up to limit blocked descendants (children, grandchildren and so on) of an execution. A
// descendant is blocked if it has a dead letter, is stuck or paused, or is a run for which isRetrying returns true.
// isRetrying is nil unless the store holds runs. Descendants with dead letters come first, then the closest
// generations.
//
// The bool is false if there may be more. The search stops after 1,000 descendants or ten generations. In that case, it
// also reads up to 1,000 executions with dead letters, 1,000 stuck ones and 1,000 paused ones, and adds those whose
// parent it has found.
func (q adminQueries) FindBlockedDescendants(
	ctx context.Context, id string, isRetrying func(*Inspection) bool, limit int,
) ([]*Inspection, bool, error) {
	if err := validateRequiredText("id", id); err != nil {
		return nil, false, err
	}
	docs, complete, err := q.findDescendants(withoutSession(ctx), id)
	if err != nil {
		return nil, false, wrapDriverError("list the descendants of", id, err)
	}
	has := func(doc bson.Raw, path ...string) bool { return doc.Lookup(path...).Type != 0 }
	mayRetry := func(doc bson.Raw) bool {
		return has(doc, "run", "failing") || rawbson.String(doc.Lookup("status")) == runformat.Retrying
	}
	var found []*Inspection
	var dead, others []string
	for _, doc := range docs {
		switch {
		case has(doc, "dead_at"):
			dead = append(dead, rawbson.String(doc.Lookup("_id")))
		case has(doc, "stuck_at"), has(doc, "paused_at"), isRetrying != nil && mayRetry(doc):
			others = append(others, rawbson.String(doc.Lookup("_id")))
		}
	}
	for i, candidate := range slices.Concat(dead, others) {
		if len(found) >= limit || i >= 2*limit { // stuck_at can be stale, so inspect up to twice as many candidates as needed
			return found, false, nil
		}
		in, err := q.Inspect(ctx, candidate)
		switch {
		case errors.Is(err, ErrNotFound) || errors.Is(err, ErrInvalid):
		case err != nil:
			return nil, false, err
		case len(in.Dead) > 0 || in.Stuck != nil || !in.Summary.PausedAt.IsZero() || isRetrying != nil && isRetrying(in):
			found = append(found, in)
		}
	}
	return found, complete, nil
}

// findDescendants reads the descendants of an execution, one generation after the other.
func (q adminQueries) findDescendants(ctx context.Context, id string) (docs []bson.Raw, complete bool, err error) {
	family := map[string]bool{id: true}
	adopt := func(found []bson.Raw) (added []string) {
		for _, doc := range found {
			child := rawbson.String(doc.Lookup("_id"))
			if family[rawbson.String(doc.Lookup("parent_id"))] && !family[child] { // parent_id can form a cycle
				docs = append(docs, doc)
				added = append(added, child)
				family[child] = true
			}
		}
		return added
	}
	complete = true
	parents := []string{id}
	for depth := 0; complete && len(parents) > 0; depth++ {
		batch := mongox.SplitBatches(parents, estimateIDBytes)[0]
		budget := maxDocumentsPerScan + 1 - len(docs)
		found, err := q.findExecutionDocs(ctx, document.ChildrenQuery(batch, budget))
		if err != nil {
			return nil, false, err
		}
		complete = len(batch) == len(parents) && len(found) < budget && (depth+1 < maxDescendantDepth || len(found) == 0)
		parents = adopt(found)
	}
	if complete {
		return docs, true, nil
	}
	for _, query := range document.TroubleQueries(maxDocumentsPerScan) {
		found, err := q.findExecutionDocs(ctx, query)
		if err != nil {
			return nil, false, err
		}
		adopt(found)
	}
	return docs, false, nil
}
