package outbox

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Stats are numbers of deliveries by their state.
type Stats struct {
	Pending, Waiting, Processing, Completed, Dead int64
	// Due is how many could be claimed now: of Pending, and of Processing where the lease has
	// run out.
	Due int64
	// BackingOff is how many of Pending are kept back for a while after a failure.
	BackingOff int64
	// OldestDue is the earliest time at which one of Pending could be claimed, or at which a
	// lease of Processing runs out. It lies ahead where Due is 0. It is zero if there are none.
	OldestDue time.Time
	// LongRunning is how many of Processing have a handler call that has run for
	// SubscribeOptions.StuckAfter or longer, and may hang. Stuck lists them.
	LongRunning int64
}

// Stats counts the deliveries. It reads one index key for each.
func (s *Store) Stats(ctx context.Context) (Stats, error) {
	var out Stats
	finished := func(status string) bson.A {
		return bson.A{kv("$match", kv("status", status, "finished_at", kv("$exists", true))), kv("$count", "n"), kv("$set", kv("_id", status))}
	}
	count := func(when bson.D) bson.D { return kv("$sum", kv("$cond", bson.A{when, 1, 0})) }
	now := s.now()
	isDue := kv("$lte", bson.A{"$due_at", now})
	docs, err := s.aggregate(outside(ctx),
		bson.A{
			kv("$match", kv("handler", kv("$gte", bson.MinKey{}), "due_at", kv("$exists", true))), // any handler, so that the index claim serves
			kv("$group", kv("_id", "$status", "n", kv("$sum", 1), "oldest", kv("$min", "$due_at"), "long_running", count(isLongRunning(now)),
				"due", count(isDue), "kept_back", count(kv("$and", bson.A{kv("$gt", bson.A{"$attempts", 0}), kv("$not", bson.A{isDue})})))),
		},
		bson.A{kv("$match", kv("waiting_lane", kv("$gte", ""))), kv("$count", "n"), kv("$set", kv("_id", waiting))},
		finished(completed), finished(dead),
	)
	counts := map[string]*int64{waiting: &out.Waiting, pending: &out.Pending, processing: &out.Processing, completed: &out.Completed, dead: &out.Dead}
	for _, doc := range docs {
		status := text(doc.Lookup("_id"))
		if count := counts[status]; count != nil {
			*count, _ = doc.Lookup("n").AsInt64OK()
		}
		if due, ok := doc.Lookup("due").AsInt64OK(); ok {
			out.Due += due
		}
		switch status {
		case pending:
			out.BackingOff, _ = doc.Lookup("kept_back").AsInt64OK()
		case processing:
			out.LongRunning, _ = doc.Lookup("long_running").AsInt64OK()
		}
		if oldest := date(doc.Lookup("oldest")); !oldest.IsZero() && (out.OldestDue.IsZero() || oldest.Before(out.OldestDue)) {
			out.OldestDue = oldest
		}
	}
	return out, wrapErr("stats", err)
}
