package main

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The allocs/commit rows compare client allocations per command of a commit with those of a raw update.

func allocsBenchmark() benchmark {
	r := rowSpec{unit: "allocs/command", better: lowerIsBetter, ours: "ours", baseline: "baseline", target: 1.5, deterministic: true}
	full, plain := r, r
	full.name, full.note = "allocs/commit", "a full commit; baseline: one raw update of the same contents"
	plain.name, plain.note = "allocs/commit/plain", "a plain commit"
	return benchmark{rows: []rowSpec{full, plain}, topologies: []string{standalone}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		for _, r := range rows {
			if err := measureAllocs(ctx, b, t, r, r.name == full.name); err != nil {
				return err
			}
		}
		return nil
	}}
}

func measureAllocs(ctx context.Context, b *benchRun, t *testbed, r rowSpec, full bool) error {
	db := t.database("allocs")
	defer t.drop(db)
	commands, err := commandsPerCommit(ctx, t, full)
	if err != nil {
		return err
	}
	m := measurement{workers: 1, ops: b.size(500, 20), rounds: b.size(7, 1), metric: mallocsPerOp}
	f := func() *executionSet { return &executionSet{t: t, db: db, workers: 1} }
	ours, err := f().commitVariant(ctx, "ours", mongostore.Config{}, 0, full, m.ops)
	if err != nil {
		return err
	}
	raw, err := f().baselineVariant(ctx, 0, full, m.ops)
	if err != nil {
		return err
	}
	m.variants = []variant{ours, raw}
	got, err := m.run(ctx)
	if err != nil {
		return err
	}
	for i := range got["ours"].values {
		got["ours"].values[i] /= float64(commands)
	}
	b.report(r, r.result(t.topology, m, got))
	return nil
}

// commandsPerCommit returns the number of commands that one commit sends.
func commandsPerCommit(ctx context.Context, t *testbed, full bool) (int, error) {
	var sent mongotest.Commands
	monitored, err := newTestbed(t.topology, t.uri, options.Client().SetMonitor(sent.Monitor()))
	if err != nil {
		return 0, err
	}
	defer monitored.close()
	db := t.database("commands")
	defer t.drop(db)
	f := &executionSet{t: monitored, db: db, workers: 1}
	s, err := f.commitVariant(ctx, "ours", mongostore.Config{}, 0, full, 2)
	if err != nil {
		return 0, err
	}
	if s.setup != nil {
		if err := s.setup(ctx); err != nil {
			return 0, err
		}
	}
	if err := s.op(ctx, 0, 0); err != nil { // the first commit may create the counters
		return 0, err
	}
	sent.Reset()
	err = s.op(ctx, 0, 1)
	return len(sent.Names()), err
}
