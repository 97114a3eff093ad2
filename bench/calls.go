package main

import (
	"context"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/execstore/mongostore/bench/internal/harness"
)

const (
	latencyRounds    = 11
	throughputRounds = 5
)

// runFunc measures the series that the rows need.
type runFunc = func(ctx context.Context, t *testbed, rows []row) (samples, error)

// operationsFor prepares the operations that the rows name. With BENCH_BASE, it prepares each operation that
// calls the library for both revisions.
func (t *testbed) operationsFor(ctx context.Context, rows []row, executions int) (all []operation, err error) {
	var names []string
	for _, r := range rows {
		for _, name := range []string{r.measured, r.baseline} {
			names = append(names, name)
			if baseRevision != "" && !strings.HasPrefix(name, "raw ") {
				names = append(names, basePrefix+name)
			}
		}
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		o, err := t.newOperation(ctx, name, executions)
		if err != nil {
			return nil, err
		}
		all = append(all, o)
	}
	return all, nil
}

// latencyOf measures the rows' operations with one caller.
func latencyOf(calls int) runFunc {
	return func(ctx context.Context, t *testbed, rows []row) (samples, error) {
		operations, err := t.operationsFor(ctx, rows, t.size(50, 2))
		if err != nil {
			return nil, err
		}
		return t.alternate(ctx, latencyRounds, latencies(t.size(calls, 5), operations...))
	}
}

// measureThroughput measures the rows' operations with concurrent callers.
func measureThroughput(ctx context.Context, t *testbed, rows []row) (samples, error) {
	operations, err := t.operationsFor(ctx, rows, t.size(4, 1)*defaultCallers)
	if err != nil {
		return nil, err
	}
	var variants []variant
	for _, o := range operations {
		variants = append(variants, throughput(t.size(24, 1)*defaultCallers, o))
	}
	return t.alternate(ctx, throughputRounds, variants...)
}

// measureAllocations counts the client's allocations per command that a single caller sends.
func measureAllocations(ctx context.Context, t *testbed, rows []row) (samples, error) {
	var commands atomic.Int64
	client, err := connect(&commands)
	if err != nil {
		return nil, err
	}
	monitored := &testbed{client: client}
	defer monitored.close()
	got := samples{}
	for _, r := range rows {
		for _, name := range []string{r.measured, r.baseline} {
			// The monitor allocates too, so commands are counted on one client and allocations on another.
			commands, err := countPerCall(ctx, monitored, name, func() float64 { return float64(commands.Load()) })
			if err != nil {
				return nil, err
			}
			allocations, err := countPerCall(ctx, t, name, func() float64 {
				var stats runtime.MemStats
				runtime.ReadMemStats(&stats)
				return float64(stats.Mallocs)
			})
			if err != nil {
				return nil, err
			}
			got.add(name, allocations/commands)
		}
	}
	return got, nil
}

// countPerCall returns the median increase of a counter during one call of the named operation.
func countPerCall(ctx context.Context, t *testbed, name string, counter func() float64) (float64, error) {
	const calls = 21
	o, err := t.newOperation(ctx, name, 1)
	if err != nil {
		return 0, err
	}
	increases := make([]float64, calls)
	for i := range increases {
		before := counter()
		if err := o.call(ctx, 0); err != nil {
			return 0, err
		}
		increases[i] = counter() - before
	}
	return harness.Median(increases), o.finishRound(ctx, calls)
}
