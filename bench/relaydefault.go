package main

import (
	"context"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
)

// The rows relay/default measure the zero RelayConfig with no-op handlers on a replica set.

const (
	defaultDrainRow  = "relay/default/drain"
	eventCommandsRow = "relay/default/commands/events"
	timerCommandsRow = "relay/default/commands/timers"

	defaultBacklogSize = 50_000 // enough that starting and stopping eight relays is a small part of their commands
)

func defaultRelayRows() []row {
	commands := func(name, entry string) row {
		return row{name: name, unit: "commands", better: lower, ours: "eight", floor: "one", barOn: map[string]float64{replicaset: 1.5},
			note: fmt.Sprintf("all commands of eight relays with the zero RelayConfig, from Run to its return, for %d executions with %s; floor: one relay", defaultBacklogSize, entry)}
	}
	return []row{
		{name: defaultDrainRow, unit: "deliveries/s", better: higher, ours: "default", floor: "tuned", barOn: map[string]float64{replicaset: 0.8},
			note: fmt.Sprintf("a new relay with the zero RelayConfig drains %d executions with one event each; floor: Workers 200, Batch 200", defaultBacklogSize)},
		commands(eventCommandsRow, "one event each"),
		commands(timerCommandsRow, "one timer each, all with the same fire time"),
	}
}

// defaultRelayPart uses one database for all rows, because creating indexes dominates a short run.
func defaultRelayPart() part {
	return part{rows: defaultRelayRows(), on: []string{replicaset}, run: func(ctx context.Context, b *bench, t *target, rows []row) error {
		db, size := t.database("default"), b.size(defaultBacklogSize, 40)
		defer t.drop(db)
		store, err := t.store(ctx, db, mongostore.Config{})
		if err != nil {
			return err
		}
		events, err := eventBacklog(ctx, t, db, store, size)
		if err != nil {
			return err
		}
		timers, err := timerBacklog(ctx, t, db, store, size)
		if err != nil {
			return err
		}
		measures := map[string]measure{
			defaultDrainRow: {workers: 1, ops: 1, pairs: b.size(5, 1), sides: []side{
				drainRateSide("default", store, events, mongostore.RelayConfig{}),
				drainRateSide("tuned", store, events, mongostore.RelayConfig{Workers: 200, Batch: 200}),
			}},
			eventCommandsRow: commandsMeasure(b, events),
			timerCommandsRow: commandsMeasure(b, timers),
		}
		for _, r := range rows {
			if err := b.compare(ctx, t, measures[r.name], []row{r}); err != nil {
				return err
			}
		}
		return nil
	}}
}

// backlogSide resets the backlog before each run. It cannot use side.before, which runs for all
// sides at once, because the sides share a database.
func backlogSide(name string, work backlog, run func(context.Context) (float64, error)) side {
	var value float64
	return side{name: name, gauge: func() float64 { return value }, op: func(ctx context.Context, _, _ int) (err error) {
		if err = work.reset(ctx); err == nil {
			value, err = run(ctx)
		}
		return err
	}}
}

// drainRateSide uses a new relay each time, so that the time it needs to adapt is included.
func drainRateSide(name string, store *mongostore.Store, work backlog, cfg mongostore.RelayConfig) side {
	return backlogSide(name, work, func(ctx context.Context) (float64, error) {
		relay, err := store.NewRelay(noop(), cfg)
		if err != nil {
			return 0, err
		}
		start := time.Now()
		deliveries, err := relay.Drain(ctx)
		if err != nil {
			return 0, err
		}
		rate := float64(deliveries) / time.Since(start).Seconds()
		return rate, work.checkDrained(ctx, deliveries)
	})
}
