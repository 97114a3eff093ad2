package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"runtime"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// The memory/sweep row compares the peak resident memory of draining a backlog with that of draining 1% of
// it.

func memoryBenchmark() benchmark {
	r := rowSpec{name: "memory/sweep", unit: "MiB", better: lowerIsBetter, ours: "backlog", baseline: "hundredth", target: 1.5}
	return benchmark{rows: []rowSpec{r}, topologies: []string{standalone}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		m := measurement{workers: 1, ops: 1, rounds: b.size(7, 1)}
		entries := b.size(100_000, 5_000)
		for name, n := range map[string]int{"backlog": entries, "hundredth": entries / 100} {
			db := t.database("memory_" + name)
			defer t.drop(db)
			template, err := backlogTemplate(ctx, t, db)
			if err != nil {
				return err
			}
			m.variants = append(m.variants, memoryVariant(t, db, name, template, n))
		}
		rows[0].note = fmt.Sprintf("peak resident memory of a process that drains %d entries in batches of 100; baseline: 1%% of the entries", entries)
		return b.measureRows(ctx, t, m, rows)
	}}
}

const eventsPerExecution = 10

// backlogTemplate returns a document with eventsPerExecution pending events.
func backlogTemplate(ctx context.Context, t *testbed, db string) (*docTemplate, error) {
	store, err := t.openStore(ctx, db, mongostore.Config{})
	if err != nil {
		return nil, err
	}
	var ch mongostore.Changes
	for range eventsPerExecution {
		ch.Emits = append(ch.Emits, mongostore.Emit{TargetID: "billing-7", Event: sampleEvent()})
	}
	return newDocTemplate(ctx, t.rawCollection(db, "executions"), store, newOrder(newID(), 0), ch)
}

func memoryVariant(t *testbed, db, name string, template *docTemplate, entries int) variant {
	coll := executionsW1(t, db)
	var peak float64
	return variant{
		name: name,
		setup: func(ctx context.Context) error {
			if _, err := coll.DeleteMany(ctx, bson.D{}); err != nil {
				return err
			}
			return insertAll(ctx, coll, entries/eventsPerExecution, func(k int) (bson.Raw, error) {
				return withSeqsFrom(template.withID(nthID(k)), int64(k*eventsPerExecution))
			})
		},
		op: func(ctx context.Context, _, _ int) (err error) {
			peak, err = drainInChild(ctx, childTask{URI: t.uri, Topology: t.topology, Database: db}, entries)
			return err
		},
		value: func() float64 { return peak },
	}
}

// drainInChild drains the backlog in a child process and returns the child's peak memory in MiB.
func drainInChild(ctx context.Context, work childTask, entries int) (float64, error) {
	c, err := startChild(ctx, "drain", work)
	if err != nil {
		return 0, err
	}
	answer, err := c.readLine()
	if ended := c.stop(); err != nil || ended != nil {
		return 0, fmt.Errorf("drain child process failed with output %q: %w", answer, ended)
	}
	var drained int
	var peak int64
	if _, err := fmt.Sscan(answer, &drained, &peak); err != nil {
		return 0, fmt.Errorf("parse child process output %q: %w", answer, err)
	}
	if drained != entries {
		return 0, fmt.Errorf("drained %d of %d entries", drained, entries)
	}
	return float64(peak) / (1 << 20), nil
}

// runDrainChild acknowledges all pending events, then prints their number and the peak memory.
func runDrainChild(ctx context.Context, work childTask, out io.Writer) error {
	t, err := work.connect()
	if err != nil {
		return err
	}
	defer t.close()
	store, err := mongostore.New(t.client, mongostore.Config{Database: work.Database, WriteConcern: t.storeConcern})
	if err != nil {
		return err
	}
	drained := 0
	for {
		entries, err := store.PendingOutbox(ctx, 100)
		if err != nil {
			return err
		}
		if len(entries) == 0 {
			break
		}
		if err := store.AckOutbox(ctx, entries...); err != nil {
			return err
		}
		drained += len(entries)
	}
	_, err = fmt.Fprintln(out, drained, peakMemory())
	return err
}

// peakMemory returns this process's peak resident memory in bytes. It avoids getrusage, which includes the
// parent's memory at the time of the fork.
func peakMemory() int64 {
	status, err := os.ReadFile("/proc/self/status")
	if err == nil {
		if _, rest, found := bytes.Cut(status, []byte("VmHWM:")); found {
			if kib, err := strconv.ParseInt(string(bytes.Fields(rest)[0]), 10, 64); err == nil {
				return kib << 10
			}
		}
	}
	var stats runtime.MemStats // without /proc, use the memory that the Go runtime obtained from the OS
	runtime.ReadMemStats(&stats)
	return int64(stats.Sys)
}
