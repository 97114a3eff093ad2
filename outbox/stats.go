package outbox

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Stats holds delivery counts by status.
type Stats struct {
	Pending, Waiting, Processing, Completed, Dead int64
	// Due is the number of deliveries that can be claimed now: pending ones whose due time has passed, and
	// processing ones whose lease has expired.
	Due int64
	// BackingOff is the number of pending deliveries that are waiting for a retry after a failure.
	BackingOff int64
	// OldestDue is the earliest time at which a pending or processing delivery became or will become
	// claimable. It is in the future if Due is 0, and zero if there is no such delivery.
	OldestDue time.Time
	// LongRunning is the number of processing deliveries whose handler has run for at least
	// SubscribeOptions.StuckAfter and may be hung. Stuck lists them.
	LongRunning int64
}

// Stats counts the deliveries by status. It reads one index key per delivery.
func (s *Store) Stats(ctx context.Context) (Stats, error) {
	var out Stats
	finished := func(status string) bson.A {
		return bson.A{kv("$match", kv("status", status, "finished_at", kv("$exists", true))), kv("$count", "n"), kv("$set", kv("_id", status))}
	}
	count := func(when bson.D) bson.D { return kv("$sum", kv("$cond", bson.A{when, 1, 0})) }
	now := s.now()
	isDue := kv("$lte", bson.A{"$due_at", now})
	docs, err := s.aggregateDeliveries(withoutSession(ctx),
		bson.A{
			kv("$match", kv("handler", kv("$gte", bson.MinKey{}), "due_at", kv("$exists", true))), // the condition on handler is always true; it only makes the server use the (handler, due_at) index
			kv("$group", kv("_id", "$status", "n", kv("$sum", 1), "oldest", kv("$min", "$due_at"), "long_running", count(isLongRunningExpr(now)),
				"due", count(isDue), "kept_back", count(kv("$and", bson.A{kv("$gt", bson.A{"$attempts", 0}), kv("$not", bson.A{isDue})})))),
		},
		bson.A{kv("$match", kv("waiting_lane", kv("$gte", ""))), kv("$count", "n"), kv("$set", kv("_id", statusWaitingForPredecessor))},
		finished(statusCompleted), finished(statusDead),
	)
	counts := map[string]*int64{statusWaitingForPredecessor: &out.Waiting, statusPending: &out.Pending, statusProcessing: &out.Processing, statusCompleted: &out.Completed, statusDead: &out.Dead}
	for _, doc := range docs {
		status := rawbson.String(doc.Lookup("_id"))
		if count := counts[status]; count != nil {
			*count, _ = doc.Lookup("n").AsInt64OK()
		}
		if due, ok := doc.Lookup("due").AsInt64OK(); ok {
			out.Due += due
		}
		switch status {
		case statusPending:
			out.BackingOff, _ = doc.Lookup("kept_back").AsInt64OK()
		case statusProcessing:
			out.LongRunning, _ = doc.Lookup("long_running").AsInt64OK()
		}
		if oldest := asTime(doc.Lookup("oldest")); !oldest.IsZero() && (out.OldestDue.IsZero() || oldest.Before(out.OldestDue)) {
			out.OldestDue = oldest
		}
	}
	return out, wrapErr("stats", err)
}
