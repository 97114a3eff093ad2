package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// cancelledTimersBenchmark measures event latency while the relay corrects the stale due times that cancelled
// timers left behind.
func cancelledTimersBenchmark() benchmark {
	r := rowSpec{name: "relay/stale", unit: "µs", better: lowerIsBetter, ours: "ours", baseline: "allowed", target: 1,
		note: "from the return of a second Store's Commit to the start of the handler, behind 1,000,000 executions with a cancelled timer; baseline: a limit of 1 s"}
	return benchmark{rows: []rowSpec{r}, topologies: []string{standalone}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("stale")
		defer t.drop(db)
		if err := insertCancelledTimers(ctx, t, db, b.size(1_000_000, 300)); err != nil {
			return err
		}
		l, err := startLatencyProbe(ctx, t, db)
		if err != nil {
			return err
		}
		defer l.stop()
		m := measurement{workers: 1, ops: 1, rounds: b.size(20, 1), metric: medianLatency, variants: []variant{
			{name: "ours", timedOp: l.eventLatency(l.secondStore, 250*time.Millisecond)},
			{name: "allowed", timedOp: func(context.Context, int) (time.Duration, error) { return time.Second, nil }},
		}}
		if err := b.measureRows(ctx, t, m, rows); err != nil || b.short {
			return err
		}
		looksDue := bson.D{{Key: "due_at", Value: bson.D{{Key: "$lte", Value: pastTime.Unix() + 1}}}}
		if err := t.rawCollection(db, "executions").FindOne(ctx, looksDue).Err(); err != nil {
			return fmt.Errorf("check that stale due times remained until the last event: %w", err)
		}
		return nil
	}}
}

// insertCancelledTimers inserts n executions with a cancelled timer whose fire time has passed.
func insertCancelledTimers(ctx context.Context, t *testbed, db string, n int) error {
	store, err := t.openStore(ctx, db, mongostore.Config{})
	if err != nil {
		return err
	}
	exe, coll := newOrder(newID(), 0), executionsW1(t, db)
	if _, err := store.Commit(ctx, exe, mongostore.Changes{Timers: []mongostore.TimerOp{{Path: timerPath, FireAt: pastTime}}}); err != nil {
		return err
	}
	m, err := newDocTemplate(ctx, coll, store, exe, mongostore.Changes{Timers: []mongostore.TimerOp{{Path: timerPath, Cancel: true}}})
	if err != nil {
		return err
	}
	return insertAll(ctx, coll, n, func(k int) (bson.Raw, error) { return m.withID(nthID(k)), nil })
}
