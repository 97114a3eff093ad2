package main

import (
	"context"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
)

// The relay/default rows measure the zero RelayConfig with no-op handlers on a replica set.

const (
	defaultDrainRow  = "relay/default/drain"
	eventCommandsRow = "relay/default/commands/events"
	timerCommandsRow = "relay/default/commands/timers"

	defaultBacklogSize = 50_000 // enough that starting and stopping eight relays is a small part of their commands
)

func defaultRelayRows() []rowSpec {
	commands := func(name, entry string) rowSpec {
		return rowSpec{name: name, unit: "commands", better: lowerIsBetter, ours: "eight", baseline: "one", targetOn: map[string]float64{replicaset: 1.5},
			note: fmt.Sprintf("all commands of eight relays with the zero RelayConfig, from Run to its return, for %d executions with %s; baseline: one relay", defaultBacklogSize, entry)}
	}
	return []rowSpec{
		{name: defaultDrainRow, unit: "deliveries/s", better: higherIsBetter, ours: "default", baseline: "tuned", targetOn: map[string]float64{replicaset: 0.8},
			note: fmt.Sprintf("a new relay with the zero RelayConfig drains %d executions with one event each; baseline: Workers 200, Batch 200", defaultBacklogSize)},
		commands(eventCommandsRow, "one event each"),
		commands(timerCommandsRow, "one timer each, all with the same fire time"),
	}
}

// defaultRelayBenchmark uses one database for all rows, because creating indexes dominates a smoke run.
func defaultRelayBenchmark() benchmark {
	return benchmark{rows: defaultRelayRows(), topologies: []string{replicaset}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db, size := t.database("default"), b.size(defaultBacklogSize, 40)
		defer t.drop(db)
		store, err := t.openStore(ctx, db, mongostore.Config{})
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
		measures := map[string]measurement{
			defaultDrainRow: {workers: 1, ops: 1, rounds: b.size(5, 1), variants: []variant{
				drainRateVariant("default", store, events, mongostore.RelayConfig{}),
				drainRateVariant("tuned", store, events, mongostore.RelayConfig{Workers: 200, Batch: 200}),
			}},
			eventCommandsRow: commandsMeasurement(b, events),
			timerCommandsRow: commandsMeasurement(b, timers),
		}
		for _, r := range rows {
			if err := b.measureRows(ctx, t, measures[r.name], []rowSpec{r}); err != nil {
				return err
			}
		}
		return nil
	}}
}

// backlogVariant resets the backlog before each run. The variants share a database, so the reset cannot use
// variant.setup, which runs for all variants at the start of a round.
func backlogVariant(name string, work backlog, run func(context.Context) (float64, error)) variant {
	var value float64
	return variant{name: name, value: func() float64 { return value }, op: func(ctx context.Context, _, _ int) (err error) {
		if err = work.reset(ctx); err == nil {
			value, err = run(ctx)
		}
		return err
	}}
}

// drainRateVariant creates a relay for each run, to include the time that a relay needs to adapt its batch
// size.
func drainRateVariant(name string, store *mongostore.Store, work backlog, cfg mongostore.RelayConfig) variant {
	return backlogVariant(name, work, func(ctx context.Context) (float64, error) {
		relay, err := store.NewRelay(noopHandlers(), cfg)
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
