package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/bench/internal/workload"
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

// measureDrainScaling drains two backlogs of timers, each in a process that does nothing else.
func measureDrainScaling(ctx context.Context, t *testbed, _ []row) (samples, error) {
	large, err := t.millionTimers(ctx)
	if err != nil {
		return nil, err
	}
	small, err := t.newDataset(ctx, "", smallTimer, large.size/10)
	if err != nil {
		return nil, err
	}
	return runRounds(ctx, 1, []variant{drainInChild("small", small), drainInChild("large", large)})
}

// drainCommand is the argument with which this program runs itself as a child process.
const drainCommand = "drain"

// drainReport is the output of a child process.
type drainReport struct {
	Deliveries int
	Took       time.Duration
	PeakMiB    float64
}

func drainInChild(name string, d *dataset) variant {
	return func(ctx context.Context, got samples) error {
		self, err := os.Executable()
		if err != nil {
			return err
		}
		child := exec.CommandContext(ctx, self, drainCommand, d.db.Name())
		child.Stderr = os.Stderr
		output, err := child.Output()
		if err != nil {
			return fmt.Errorf("drain in a child process: %w", err)
		}
		var report drainReport
		if err := json.Unmarshal(output, &report); err != nil {
			return err
		}
		got.add(name+timeSuffix, harness.Micros(report.Took)/float64(d.size))
		got.add(name+" memory", report.PeakMiB)
		return d.checkDrained(ctx, report.Deliveries)
	}
}

func runDrainChild(ctx context.Context, database string) error {
	client, err := connect(nil)
	if err != nil {
		return err
	}
	defer disconnect(client)
	store, err := workload.Open(ctx, client.Database(database), 0)
	if err != nil {
		return err
	}
	start := time.Now()
	deliveries, err := store.Drain(ctx)
	if err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(drainReport{deliveries, time.Since(start), peakMemoryMiB()})
}

// peakMemoryMiB returns this process's peak resident memory. It avoids getrusage, which includes the parent's
// memory at the time of the fork.
func peakMemoryMiB() float64 {
	status, _ := os.ReadFile("/proc/self/status")
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	var kib float64
	if _, err := fmt.Sscan(rest, &kib); err == nil {
		return kib / (1 << 10)
	}
	var stats runtime.MemStats // without /proc, use the memory that the Go runtime obtained from the OS
	runtime.ReadMemStats(&stats)
	return float64(stats.Sys) / (1 << 20)
}
