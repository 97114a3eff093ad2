package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"time"

	"github.com/execstore/mongostore/bench/internal/harness"
)

// samples holds one value per round for each series.
type samples map[string][]float64

func (s samples) add(series string, value float64) { s[series] = append(s[series], value) }

// operation is a call that can be measured for latency or throughput.
type operation struct {
	name       string
	call       func(ctx context.Context, execution int) error
	executions int                                        // call accepts indexes below this number; 0 if it ignores them
	afterCall  func(ctx context.Context) error            // optional and untimed; only in a latency measurement
	afterRound func(ctx context.Context, calls int) error // optional and untimed; verifies and resets
}

func (o operation) finishRound(ctx context.Context, calls int) error {
	if o.afterRound == nil {
		return nil
	}
	return o.afterRound(ctx, calls)
}

// variant measures one round and adds its values to got.
type variant func(ctx context.Context, got samples) error

// alternate runs the variants in turn, after a warm-up round. It reverses their order in each round, so
// that drift affects all alike.
func (t *testbed) alternate(ctx context.Context, rounds int, variants ...variant) (samples, error) {
	if !t.short {
		if _, err := runRounds(ctx, 1, variants); err != nil {
			return nil, err
		}
	}
	return runRounds(ctx, t.size(rounds, 1), variants)
}

func runRounds(ctx context.Context, rounds int, variants []variant) (samples, error) {
	got := samples{}
	for range rounds {
		for _, measure := range variants {
			runtime.GC() // do not charge this variant for the previous variant's garbage
			if err := measure(ctx, got); err != nil {
				return nil, err
			}
		}
		slices.Reverse(variants)
	}
	return got, nil
}

// latencies returns a variant that records each operation's median latency in µs. The operations take
// turns call by call in random order, so that none always follows the same other.
func latencies(calls int, operations ...operation) variant {
	return func(ctx context.Context, got samples) error {
		took := samples{}
		for i := range calls {
			for _, k := range rand.Perm(len(operations)) {
				o := operations[k]
				start := time.Now()
				err := o.call(ctx, i%max(o.executions, 1))
				took.add(o.name, harness.Micros(time.Since(start)))
				if err == nil && o.afterCall != nil {
					err = o.afterCall(ctx)
				}
				if err != nil {
					return fmt.Errorf("%s: %w", o.name, err)
				}
			}
		}
		for _, o := range operations {
			got.add(o.name, harness.Median(took[o.name]))
			if err := o.finishRound(ctx, calls); err != nil {
				return fmt.Errorf("%s: %w", o.name, err)
			}
		}
		return nil
	}
}

// throughput returns a variant that records the operation's calls per second. Each caller has its own executions, so callers contend
// only in the server.
func throughput(calls int, o operation) variant {
	executionsPerCaller := o.executions / defaultCallers
	return func(ctx context.Context, got samples) error {
		start := time.Now()
		err := harness.RunConcurrently(ctx, defaultCallers, calls, func(ctx context.Context, caller, i int) error {
			return o.call(ctx, caller*executionsPerCaller+i%executionsPerCaller)
		})
		got.add(o.name, float64(calls)/time.Since(start).Seconds())
		if err == nil {
			err = o.finishRound(ctx, calls)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", o.name, err)
		}
		return nil
	}
}

// expectCount returns err, or an error if a workload did not do the expected amount of work.
func expectCount(what string, got, want int, err error) error {
	if err == nil && got != want {
		return fmt.Errorf("got %d %s, want %d", got, what, want)
	}
	return err
}
