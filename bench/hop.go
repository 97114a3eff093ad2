package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// The commit/hop row has four processes load and commit one execution in turn. With SeqBlock, each process
// finds its reserved sequence numbers outdated and must discard them.

const hopProcesses = 4

// hopConfig gives each mode its own collection prefix, because the modes must not share counters.
func hopConfig(mode string) mongostore.Config {
	cfg := mongostore.Config{Prefix: mode + "_"}
	if mode == "block" {
		cfg.SeqBlock = seqBlockSize
	}
	return cfg
}

func hopBenchmark() benchmark {
	r := rowSpec{name: "commit/hop", unit: "µs", better: lowerIsBetter, ours: "block", baseline: "default", target: 1.2,
		note: "full commits after an untimed load, with a check of sequence order; baseline: the same without SeqBlock"}
	return benchmark{rows: []rowSpec{r}, topologies: topologies, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("hop")
		defer t.drop(db)
		m := measurement{workers: 1, ops: b.size(100, 8), chunks: 5, rounds: b.size(15, 1), metric: medianLatency}
		children := make([]*childProcess, hopProcesses)
		id := newID()
		for i := range children {
			c, err := startChild(ctx, "hop", childTask{URI: t.uri, Topology: t.topology, Database: db, ID: id})
			if err != nil {
				return err
			}
			defer func() { _ = c.stop() }()
			children[i] = c
		}
		for _, mode := range []string{"block", "default"} {
			s, err := hopVariant(ctx, t, db, id, mode, children)
			if err != nil {
				return err
			}
			m.variants = append(m.variants, s)
		}
		return b.measureRows(ctx, t, m, rows)
	}}
}

func hopVariant(ctx context.Context, t *testbed, db, id, mode string, children []*childProcess) (variant, error) {
	store, err := t.openStore(ctx, db, hopConfig(mode))
	if err != nil {
		return variant{}, err
	}
	if _, err := store.Commit(ctx, newOrder(id, 0), mongostore.Changes{}); err != nil {
		return variant{}, err
	}
	f := &executionSet{t: t, db: db}
	turn, highest := 0, int64(0)
	return variant{
		name:  mode,
		setup: f.resetFunc(mode+"_executions", 0),
		timedOp: func(ctx context.Context, _ int) (time.Duration, error) {
			answer, err := children[turn%hopProcesses].request(mode)
			turn++
			if err != nil {
				return 0, err
			}
			var took time.Duration
			var outbox int64
			if _, err := fmt.Sscan(answer, &took, &outbox); err != nil {
				return 0, fmt.Errorf("commit in child process failed: %s", answer)
			}
			if outbox <= highest {
				return 0, fmt.Errorf("sequence numbers out of order: got %d after %d", outbox, highest)
			}
			highest = outbox
			return took, nil
		},
	}, nil
}

// runHopChild reads a mode per line, commits once, and replies with the latency in nanoseconds and the
// event's sequence number.
func runHopChild(ctx context.Context, work childTask, in io.Reader, out io.Writer) error {
	t, err := work.connect()
	if err != nil {
		return err
	}
	defer t.close()
	stores := map[string]*mongostore.Store{}
	for _, mode := range []string{"block", "default"} {
		cfg := hopConfig(mode)
		cfg.Database, cfg.WriteConcern = work.Database, t.storeConcern
		if stores[mode], err = mongostore.New(t.client, cfg); err != nil {
			return err
		}
	}
	changes := fullChanges()
	for lines := bufio.NewScanner(in); lines.Scan(); {
		took, outbox, err := loadAndTimeCommit(ctx, stores[lines.Text()], work.ID, changes)
		if err != nil {
			fmt.Fprintln(out, err)
			continue
		}
		fmt.Fprintln(out, int64(took), outbox)
	}
	return nil
}

func loadAndTimeCommit(ctx context.Context, store *mongostore.Store, id string, ch mongostore.Changes) (time.Duration, int64, error) {
	var o order
	if err := store.Load(ctx, id, &o); err != nil {
		return 0, 0, err
	}
	ch.Processed = bson.NewObjectID().Hex()
	start := time.Now()
	res, err := store.Commit(ctx, &o, ch)
	if err != nil {
		return 0, 0, err
	}
	return time.Since(start), res.OutboxSeqs[0], nil
}
