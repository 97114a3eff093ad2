package outbox

import (
	"context"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/sharding"
)

// The methods in this file keep a shard that is down from delaying the deliveries on the other shards.

const (
	lateShardTimeout   = 2 * time.Second // how long a claim waits for the events on a shard that has not answered
	outagePageSize     = 200             // minimum page of due deliveries while a shard does not answer
	outagePostponement = 5 * time.Second // delay for deliveries whose events are unavailable, if they fill half a page
)

// unavailableError reports that part of a read failed, for example because a shard is down. A claim releases only the
// leases that depend on that part.
type unavailableError struct{ cause error }

func (e *unavailableError) Error() string { return e.cause.Error() }
func (e *unavailableError) Unwrap() error { return e.cause }

// duePageSize enlarges the page while a shard is down. Each query then waits for that shard until its timeout, so small
// pages would slow down delivery on the healthy shards.
func (q *routerQueries) duePageSize(size int) int {
	if q.routing().IsDegraded() || q.eventRouting.IsDegraded() {
		return max(size, outagePageSize)
	}
	return size
}

// omitUnavailable returns the slice due without the deliveries whose events are on a shard that does not answer, and
// those whose key has an earlier event that a shard is still committing. It sends no command while all shards answer.
//
// If postpone is set and many events are unavailable, it also moves the due time of their deliveries into the future.
// Otherwise those deliveries could fill every page, and claims would never reach the deliveries that can run.
func (q *routerQueries) omitUnavailable(ctx context.Context, p *poller, due []storedDelivery, postpone bool) ([]storedDelivery, error) {
	due = q.omitAwaitingCommit(p, due)
	if len(due) == 0 || !p.skippedShard.Load() && !q.eventRouting.IsDegraded() {
		return due, nil
	}
	docs, partial, err := p.find(ctx, q.eventRouting, sharding.Poll{
		Coll: q.events, Filter: kv("_id", inOperatorCondition(mapSlice(due, eventIDOf))), Fields: kv("_id", 1),
	})
	if err != nil || !partial {
		return due, err
	}
	stored := indexDocsByID(docs)
	now := q.now()
	var unavailable []deliveryRef
	due = slices.DeleteFunc(due, func(d storedDelivery) bool {
		if stored[d.eventID] == nil {
			unavailable = append(unavailable, d.ref)
		}
		return stored[d.eventID] == nil
	})
	if postpone && len(unavailable) >= outagePageSize/2 {
		_, err = q.updateDeliveries(ctx, q.updateEach(unavailable, kv("status", statusPending, "due_at", kv("$lte", now)),
			kv("$set", kv("due_at", now.Add(outagePostponement))))...)
	}
	return due, err
}

func (q *routerQueries) readLeasedEvents(ctx context.Context, p *poller, leased []storedDelivery) (map[string]bson.Raw, error) {
	ids := mapSlice(leased, eventIDOf)
	docs, partial, err := p.find(ctx, q.eventRouting, sharding.Poll{Coll: q.events, Filter: kv("_id", inOperatorCondition(ids))})
	found := indexDocsByID(docs)
	if partial {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, lateShardTimeout)
		defer cancel()
	}
	if err == nil {
		err = q.awaitLateEvents(ctx, p, leased, found)
	}
	if err != nil {
		return found, &unavailableError{err}
	}
	return found, nil
}
