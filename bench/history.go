package main

import (
	"context"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
)

// The commit/history row checks that commit latency does not grow with the number of earlier commits.

func historyBenchmark() benchmark {
	r := rowSpec{name: "commit/history", unit: "µs", better: lowerIsBetter, ours: "long", baseline: "short", target: 1.10,
		note: "full commits of an execution after 100,000 commits, with untimed acks; baseline: after 1,000"}
	return benchmark{rows: []rowSpec{r}, topologies: topologies, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("history")
		defer t.drop(db)
		m := measurement{workers: 1, ops: b.size(100, 10), chunks: 5, rounds: b.size(25, 1), metric: medianLatency}
		store, err := t.openStore(ctx, db, mongostore.Config{})
		if err != nil {
			return err
		}
		for name, commits := range map[string]int{"long": b.size(100_000, 200), "short": b.size(1_000, 20)} {
			l := &agedExecution{t: t, db: db, o: newOrder(newID(), 0), changes: fullChanges()}
			if err := l.age(ctx, commits); err != nil {
				return err
			}
			l.events.refill(1)
			if err := l.commit(ctx, store); err != nil { // a majority write makes the earlier w:1 writes visible to majority reads
				return err
			}
			m.variants = append(m.variants, l.variant(name, store, m.ops))
		}
		return b.measureRows(ctx, t, m, rows)
	}}
}

// agedExecution is an execution with many earlier commits.
type agedExecution struct {
	t       *testbed
	db      string
	o       *order
	changes mongostore.Changes
	events  eventIDPool
}

// age applies the given number of commits. It uses w:1, which is faster and produces the same document.
func (l *agedExecution) age(ctx context.Context, commits int) error {
	start := time.Now()
	store, err := l.t.withW1().openStore(ctx, l.db, mongostore.Config{SeqBlock: seqBlockSize})
	if err != nil {
		return err
	}
	const commitsPerAck = 50
	for done := 0; done < commits; done += commitsPerAck {
		l.events.refill(commitsPerAck)
		for range min(commitsPerAck, commits-done) {
			if err := l.commit(ctx, store); err != nil {
				return err
			}
		}
		if err := l.ackAll(ctx, store); err != nil {
			return err
		}
	}
	if took := time.Since(start); took > time.Second {
		fmt.Printf("# %d commits of one execution in %s\n", commits, took.Round(time.Second))
	}
	return nil
}

func (l *agedExecution) commit(ctx context.Context, store *mongostore.Store) error {
	ch := l.changes
	ch.Processed = l.events.take()
	_, err := store.Commit(ctx, l.o, ch)
	return err
}

func (l *agedExecution) ackAll(ctx context.Context, store *mongostore.Store) error {
	pending, err := store.Inspect(ctx, l.o.ID)
	if err != nil {
		return err
	}
	if err := store.AckOutbox(ctx, pending.Outbox...); err != nil {
		return err
	}
	return store.AckSpawn(ctx, pending.Spawns...)
}

func (l *agedExecution) variant(name string, store *mongostore.Store, ops int) variant {
	return variant{
		name: name,
		setup: func(ctx context.Context) error {
			l.events.refill(ops)
			return l.ackAll(ctx, store)
		},
		op: func(ctx context.Context, _, _ int) error { return l.commit(ctx, store) },
	}
}
