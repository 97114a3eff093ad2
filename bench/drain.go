package main

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore/bench/internal/sample"
)

// measureTimerDrain drains timers and events with each revision.
func measureTimerDrain(ctx context.Context, t *testbed, _ []row) (samples, error) {
	var variants []variant
	for _, revision := range slices.Sorted(maps.Keys(revisions)) {
		variants = append(variants,
			t.drainRate(revision, "timers", sample.Shape{DueTimer: true}), t.drainRate(revision, "events", sample.Shape{Event: true}))
	}
	return t.alternate(ctx, throughputRounds, variants...)
}

// drainRate uses a new database in each round, so that old versions of documents do not slow the next round.
func (t *testbed) drainRate(revision, name string, shape sample.Shape) variant {
	return func(ctx context.Context, got samples) error {
		d, err := t.newDataset(ctx, revision, shape, t.size(10_000, 100))
		if err != nil {
			return err
		}
		start := time.Now()
		deliveries, err := d.store.Drain(ctx)
		if err != nil {
			return err
		}
		got.add(revision+name, float64(deliveries)/time.Since(start).Seconds())
		return d.checkDrained(ctx, deliveries)
	}
}
