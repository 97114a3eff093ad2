package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// variant is one of the implementations or configurations that a measurement compares.
type variant struct {
	name    string
	setup   func(ctx context.Context) error // untimed setup before each round
	op      func(ctx context.Context, worker, i int) error
	timedOp func(ctx context.Context, i int) (time.Duration, error) // replaces op if set, and returns its own latency
	value   func() float64                                          // if set, supplies the round's value instead of measurement.metric
}

// measurement runs its variants in short rounds. Within a round the variants alternate in chunks of a few
// operations, reversing their order each time, so that noise affects all variants alike.
type measurement struct {
	workers  int
	ops      int // operations per variant and round, shared by the workers
	chunks   int // chunks per round; 0 means 1
	rounds   int
	variants []variant
	metric   func(roundStats) float64
}

const (
	warmUpRounds = 1 // rounds whose results are discarded

	// A measurement that exceeds timeBudget stops early, but not before minRounds.
	minRounds  = 7
	timeBudget = 45 * time.Second
)

// roundStats holds the raw data of one variant in one round.
type roundStats struct {
	elapsed   time.Duration
	latencies []time.Duration
	mallocs   uint64
}

// samples holds a variant's value for each round, and the latency of every operation.
type samples struct {
	values    []float64
	latencies []time.Duration
}

// add records a variant's result for one round.
func (s *samples) add(m measurement, v variant, seg roundStats) {
	if v.value != nil {
		s.values = append(s.values, v.value())
		return
	}
	s.values = append(s.values, m.metric(seg))
	s.latencies = append(s.latencies, seg.latencies...)
}

func (s samples) p99() float64 { return micros(quantile(s.latencies, 0.99)) }

func (m measurement) run(ctx context.Context) (map[string]*samples, error) {
	got := map[string]*samples{}
	for _, s := range m.variants {
		got[s.name] = &samples{}
	}
	start := time.Now()
	for round := -warmUpRounds; round < m.rounds; round++ {
		if round >= minRounds && time.Since(start) > timeBudget {
			break
		}
		segments, err := m.runRound(ctx)
		if err != nil {
			return nil, err
		}
		for i, s := range m.variants {
			if round >= 0 {
				got[s.name].add(m, s, segments[i])
			}
		}
		slices.Reverse(m.variants)
	}
	return got, nil
}

// runRound runs every variant once and returns the results in the order of m.variants.
func (m measurement) runRound(ctx context.Context) ([]roundStats, error) {
	segments := make([]roundStats, len(m.variants))
	chunks := max(m.chunks, 1)
	for i, s := range m.variants {
		segments[i].latencies = make([]time.Duration, m.ops)
		if s.setup == nil {
			continue
		}
		if err := s.setup(ctx); err != nil {
			return nil, fmt.Errorf("%s: %w", s.name, err)
		}
	}
	for chunk := range chunks {
		for i := range m.variants {
			if chunk%2 == 1 {
				i = len(m.variants) - 1 - i
			}
			from, to := m.ops*chunk/chunks, m.ops*(chunk+1)/chunks
			if err := m.runChunk(ctx, m.variants[i], &segments[i], from, to); err != nil {
				return nil, fmt.Errorf("%s: %w", m.variants[i].name, err)
			}
		}
	}
	return segments, nil
}

// runChunk runs and times a variant's operations with indexes in [from, to).
func (m measurement) runChunk(ctx context.Context, s variant, seg *roundStats, from, to int) error {
	var before, after runtime.MemStats
	if m.chunks <= 1 {
		runtime.GC() // do not charge this variant for the previous variant's garbage
	}
	runtime.ReadMemStats(&before)
	start := time.Now()
	err := m.runOps(ctx, s, seg.latencies, from, to)
	seg.elapsed += time.Since(start)
	runtime.ReadMemStats(&after)
	seg.mallocs += after.Mallocs - before.Mallocs
	return err
}

// runOps distributes the operations with indexes in [from, to) over the workers.
func (m measurement) runOps(ctx context.Context, s variant, latencies []time.Duration, from, to int) (err error) {
	if m.workers == 1 {
		for i := from; i < to && err == nil; i++ {
			latencies[i], err = s.timeOp(ctx, 0, i)
		}
		return err
	}
	next := atomic.Int64{}
	next.Store(int64(from))
	errs := make([]error, m.workers)
	var wg sync.WaitGroup
	for w := range m.workers {
		wg.Go(func() {
			for i := int(next.Add(1)) - 1; i < to && errs[w] == nil; i = int(next.Add(1)) - 1 {
				latencies[i], errs[w] = s.timeOp(ctx, w, i)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

func (s variant) timeOp(ctx context.Context, worker, i int) (time.Duration, error) {
	if s.timedOp != nil {
		return s.timedOp(ctx, i)
	}
	start := time.Now()
	err := s.op(ctx, worker, i)
	return time.Since(start), err
}

func medianLatency(s roundStats) float64 { return micros(quantile(s.latencies, 0.5)) }

func opsPerSecond(s roundStats) float64 { return float64(len(s.latencies)) / s.elapsed.Seconds() }

func mallocsPerOp(s roundStats) float64 { return float64(s.mallocs) / float64(len(s.latencies)) }

func micros(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1e3 }

// quantile returns the q-quantile of values, with linear interpolation.
func quantile[T ~int64 | ~float64](values []T, q float64) T {
	if len(values) == 0 {
		return 0
	}
	sorted := slices.Clone(values)
	slices.Sort(sorted)
	at := q * float64(len(sorted)-1)
	low, high := sorted[int(math.Floor(at))], sorted[int(math.Ceil(at))]
	return low + T(float64(high-low)*(at-math.Floor(at)))
}

// ratios returns a[i] / b[i] for each i.
func ratios(a, b []float64) []float64 {
	out := make([]float64, len(a))
	for i := range a {
		out[i] = a[i] / b[i]
	}
	return out
}
