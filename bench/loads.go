package main

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// The load and loadforevent rows read documents whose deduplication window and trace are full. The baseline
// is a raw findOne of the same fields.

func loadBenchmark() benchmark {
	rows := []rowSpec{
		{name: "load/w=1", unit: "µs", better: lowerIsBetter, ours: "load", baseline: "baseline load", harel: "harel load", target: 1.10},
		{name: "loadforevent/w=1", unit: "µs", better: lowerIsBetter, ours: "loadForEvent", baseline: "baseline loadForEvent", harel: "harel loadForEvent", target: 1.45,
			note: "with an unprocessed event ID"},
	}
	return benchmark{rows: rows, topologies: topologies, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("load")
		defer t.drop(db)
		m := measurement{workers: 1, ops: b.size(300, 10), chunks: 10, rounds: b.size(25, 1), metric: medianLatency}
		store, err := t.openStore(ctx, db, mongostore.Config{})
		if err != nil {
			return err
		}
		ids, err := insertFullExecutions(ctx, t, db, store, b.size(50, 3))
		if err != nil {
			return err
		}
		m.variants = loadVariants(t, db, store, ids)
		return b.measureRows(ctx, t, m, rows)
	}}
}

func loadVariants(t *testbed, db string, store *mongostore.Store, ids []string) []variant {
	coll := t.rawCollection(db, "executions")
	base := &baseline{coll: coll}
	harel := &harelStore{executions: coll}
	at := func(i int) string { return ids[i%len(ids)] }
	return []variant{
		{name: "load", op: func(ctx context.Context, _, i int) error {
			var o order
			return store.Load(ctx, at(i), &o)
		}},
		{name: "loadForEvent", op: func(ctx context.Context, _, i int) error {
			var o order
			_, err := store.LoadForEvent(ctx, at(i), "an event that is new", &o)
			return err
		}},
		{name: "baseline load", op: func(ctx context.Context, _, i int) error {
			var o order
			return base.load(ctx, at(i), &o)
		}},
		{name: "baseline loadForEvent", op: func(ctx context.Context, _, i int) error {
			var o order
			_, err := base.loadForEvent(ctx, at(i), "an event that is new", &o)
			return err
		}},
		{name: "harel load", op: func(ctx context.Context, _, i int) error {
			var o order
			return harel.load(ctx, at(i), &o)
		}},
		{name: "harel loadForEvent", op: func(ctx context.Context, _, i int) error {
			var o order
			_, err := harel.loadForEvent(ctx, at(i), "an event that is new", &o)
			return err
		}},
	}
}

// insertFullExecutions creates n executions with 1,000 processed event IDs and 200 trace steps each.
func insertFullExecutions(ctx context.Context, t *testbed, db string, store *mongostore.Store, n int) ([]string, error) {
	ids := newIDs(n)
	steps := make(bson.A, 200)
	for i := range steps {
		steps[i] = sampleTraceStep()
	}
	for _, id := range ids {
		ch := fullChanges()
		ch.Processed = newID()
		if _, err := store.Commit(ctx, newOrder(id, 0), ch); err != nil {
			return nil, err
		}
		full := bson.D{{Key: "processed", Value: newIDs(1000)}, {Key: "trace", Value: steps}}
		if _, err := t.rawCollection(db, "executions").UpdateByID(ctx, id, bson.D{{Key: "$set", Value: full}}); err != nil {
			return nil, err
		}
	}
	return ids, nil
}
