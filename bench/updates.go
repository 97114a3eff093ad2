package main

import (
	"context"

	"github.com/execstore/mongostore"
)

// The update rows compare Store.Update (a load and a full commit) with a raw findOne and a raw update of the
// same content.

func updateBenchmark(workers int) benchmark {
	r := commitRow("update", workers, "ours", "baseline", "", 0)
	r.note = "baseline: a raw findOne and a raw update"
	return benchmark{rows: []rowSpec{r}, topologies: topologies, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("update")
		defer t.drop(db)
		m := commitMeasurement(b, workers)
		ours, err := updateVariant(ctx, &executionSet{t: t, db: db, workers: workers}, m.ops)
		if err != nil {
			return err
		}
		base, err := rawUpdateVariant(ctx, &executionSet{t: t, db: db, workers: workers}, m.ops)
		if err != nil {
			return err
		}
		m.variants = []variant{ours, base}
		return b.measureRows(ctx, t, m, rows)
	}}
}

func updateVariant(ctx context.Context, f *executionSet, ops int) (variant, error) {
	store, err := f.t.openStore(ctx, f.db, mongostore.Config{})
	if err != nil {
		return variant{}, err
	}
	ids := newIDs(f.size())
	for _, id := range ids {
		if _, err := store.Commit(ctx, newOrder(id, 0), mongostore.Changes{}); err != nil {
			return variant{}, err
		}
	}
	changes := fullChanges()
	return variant{name: "ours", setup: f.resetFunc("executions", ops), op: func(ctx context.Context, worker, i int) error {
		var o order
		opts := mongostore.UpdateOptions{EventID: f.events.take()}
		_, err := store.Update(ctx, ids[f.executionIndex(worker, i)], &o, opts, func(ch *mongostore.Changes) error {
			o.Total++
			*ch = changes
			return nil
		})
		return err
	}}, nil
}

func rawUpdateVariant(ctx context.Context, f *executionSet, ops int) (variant, error) {
	base := newBaseline(f.t.rawCollection(f.db, "baseline"))
	if err := base.insertOrders(ctx, f.size(), 0); err != nil {
		return variant{}, err
	}
	return variant{name: "baseline", setup: f.resetFunc("baseline", ops), op: func(ctx context.Context, worker, i int) error {
		var o order
		id, eventID := base.orders[f.executionIndex(worker, i)].ID, f.events.take()
		if _, err := base.loadForEvent(ctx, id, eventID, &o); err != nil {
			return err
		}
		o.Total++
		return base.commitFull(ctx, &o, eventID)
	}}, nil
}
