package outbox

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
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
	// Paused is the number of pending deliveries, and of those with an expired lease, whose handler is paused. Due, BackingOff and
	// OldestDue leave out paused handlers.
	Paused int64
}

// Stats counts the deliveries by status. It reads the same documents as Backlog, and one index key for each completed
// delivery. For a periodic check, use Backlog. The counts are not from one instant, so a delivery whose status changes
// meanwhile can be counted twice or not at all.
func (s *Store) Stats(ctx context.Context) (Stats, error) {
	// Count with a range on finished_at, which the server can answer from the index alone, unlike $exists. The second count
	// adds the deliveries whose finished_at is damaged, and therefore outside that range.
	isTime := kv("$gte", time.Time{})
	return s.readStats(ctx, countFinishedStages(statusCompleted, isTime),
		countFinishedStages(statusCompleted, kv("$exists", true, "$not", isTime)))
}

// Backlog is like Stats, but leaves Stats.Completed zero. It reads only unfinished deliveries and dead letters, in two round
// trips and outside any transaction in ctx. Returns an error only if a query fails.
func (s *Store) Backlog(ctx context.Context) (Stats, error) { return s.readStats(ctx) }

func countFinishedStages(status string, finishedAt bson.D) bson.A {
	return bson.A{kv("$match", kv("status", status, "finished_at", finishedAt)), kv("$count", "n"), kv("$set", kv("_id", status))}
}

func groupScheduledByStatusStage(now time.Time, pausedHandlers []string) bson.D {
	count := func(all ...any) bson.D { return kv("$sum", kv("$cond", bson.A{kv("$and", bson.A(all)), 1, 0})) }
	not := func(condition bson.D) bson.D { return kv("$not", bson.A{condition}) }
	isDue := kv("$lte", bson.A{"$due_at", now})
	isPaused := kv("$in", bson.A{"$handler", kv("$literal", pausedHandlers)})
	return kv("$group", kv(
		"_id", "$status",
		"n", kv("$sum", 1),
		"oldest", kv("$min", kv("$cond", bson.A{isPaused, nil, "$due_at"})),
		"long_running", count(isLongRunningExpr(now)),
		"due", count(not(isPaused), isDue),
		"kept_back", count(not(isPaused), not(isDue), kv("$gt", bson.A{"$attempts", 0})),
		"paused", count(isPaused, kv("$or", bson.A{isDue, kv("$eq", bson.A{"$status", statusPending})})),
	))
}

// readStats counts the backlog, and adds the results of the pipelines in extraCounts.
func (s *Store) readStats(ctx context.Context, extraCounts ...bson.A) (Stats, error) {
	var out Stats
	pauses, err := s.readPauses(ctx, s.sequenceCounters)
	if err != nil {
		return out, wrapErr("stats", err)
	}
	backlog := []bson.A{
		{
			// The condition on handler is always true. It only makes the server use the (handler, due_at) index.
			kv("$match", kv("handler", kv("$gte", bson.MinKey{}), "due_at", kv("$exists", true))),
			groupScheduledByStatusStage(s.now(), pauses.pausedHandlers()),
		},
		{kv("$match", kv("waiting_lane", kv("$gte", ""))), kv("$count", "n"), kv("$set", kv("_id", statusWaitingForPredecessor))},
		countFinishedStages(statusDead, kv("$exists", true)),
	}
	docs, err := s.aggregate(withoutSession(ctx), s.deliveries, append(backlog, extraCounts...)...)
	counts := map[string]*int64{statusWaitingForPredecessor: &out.Waiting, statusPending: &out.Pending, statusProcessing: &out.Processing, statusCompleted: &out.Completed, statusDead: &out.Dead}
	for _, doc := range docs {
		status := rawbson.String(doc.Lookup("_id"))
		due, isScheduled := doc.Lookup("due").AsInt64OK()
		out.Due += due
		paused, _ := doc.Lookup("paused").AsInt64OK()
		out.Paused += paused
		// The first pipeline groups all deliveries that have a due_at. A damaged waiting or finished delivery can have one too.
		// Ignore its group here, because the pipeline for its status already counts that delivery.
		if count := counts[status]; count != nil && (!isScheduled || status == statusPending || status == statusProcessing) {
			n, _ := doc.Lookup("n").AsInt64OK()
			*count += n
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
