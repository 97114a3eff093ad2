package mongostore

import (
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
)

const (
	maxDescendantDepth = 10
	retryingRunStatus  = "RETRYING" // flow.StatusRetrying; package flow imports this one
)

// BlockedDescendants returns up to limit children, grandchildren and so on of an execution that have a dead
// letter, are stuck or paused, or are retrying runs. Those with dead letters come first, then the nearest.
// complete is false if there are more, or may be: the search ends after 1,000 descendants or ten generations,
// and then adds only their children among the first 1,000 of each kind of blocked execution.
func (q adminQueries) BlockedDescendants(ctx context.Context, id string, limit int) (found []*Inspection, complete bool, err error) {
	if err := validateRequiredText("id", id); err != nil {
		return nil, false, err
	}
	docs, complete, err := q.findDescendants(withoutSession(ctx), id)
	if err != nil {
		return nil, false, wrapDriverError("list the descendants of", id, err)
	}
	has := func(doc bson.Raw, field string) bool { return doc.Lookup(field).Type != 0 }
	var dead, others []string
	for _, doc := range docs {
		switch {
		case has(doc, "dead_at"):
			dead = append(dead, lookupString(doc, "_id"))
		case has(doc, "stuck_at"), has(doc, "paused_at"), q.isRetryingRun(lookupString(doc, "status")):
			others = append(others, lookupString(doc, "_id"))
		}
	}
	for i, candidate := range slices.Concat(dead, others) {
		if len(found) >= limit || i >= 2*limit { // stuck_at can be stale, so allow for some that are not blocked
			return found, false, nil
		}
		in, err := q.Inspect(ctx, candidate)
		switch {
		case errors.Is(err, ErrNotFound) || errors.Is(err, ErrInvalid):
		case err != nil:
			return nil, false, err
		case len(in.Dead) > 0 || in.Stuck != nil || !in.Summary.PausedAt.IsZero() || q.isRetryingRun(in.Summary.Status):
			found = append(found, in)
		}
	}
	return found, complete, nil
}

func (q adminQueries) isRetryingRun(status string) bool {
	return q.isQueue() && status == retryingRunStatus
}

// findDescendants reads the descendants of an execution, one generation after the other.
func (q adminQueries) findDescendants(ctx context.Context, id string) (docs []bson.Raw, complete bool, err error) {
	family := map[string]bool{id: true}
	adopt := func(found []bson.Raw) (added []string) {
		for _, doc := range found {
			if child := lookupString(doc, "_id"); family[lookupString(doc, "parent_id")] && !family[child] { // parent_id can form a cycle
				docs, added, family[child] = append(docs, doc), append(added, child), true
			}
		}
		return added
	}
	complete = true
	for depth, parents := 0, []string{id}; complete && len(parents) > 0; depth++ {
		batch, budget := mongox.SplitBatches(parents, estimateIDBytes)[0], maxDocumentsPerScan+1-len(docs)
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
