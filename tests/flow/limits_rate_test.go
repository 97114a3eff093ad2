package flow_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// startTimes records, by the fake clock, when work began.
type startTimes struct {
	mu    sync.Mutex
	times []time.Time
}

func (s *startTimes) step(f *fixture) func(context.Context) error {
	return func(context.Context) error {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.times = append(s.times, f.clock.Now())
		return nil
	}
}

func (s *startTimes) sorted() []time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.SortedFunc(slices.Values(s.times), time.Time.Compare)
}

// mostIn returns the highest number of starts in any period of the given length.
func (s *startTimes) mostIn(per time.Duration) (most int) {
	times := s.sorted()
	for first, last := 0, 0; last < len(times); last++ {
		for times[last].Sub(times[first]) >= per {
			first++
		}
		most = max(most, last-first+1)
	}
	return most
}

func TestLimitRateOfTenAnHourNeedsNoRealWaiting(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, kind := range []string{"run", "step"} {
		t.Run(kind, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var starts startTimes
				f.clock.Advance(7 * time.Second) // so that the starts are rounded
				began, e := f.clock.Now(), f.engine(limitOf(flow.Limit{Total: flow.Quota{Rate: 10, Per: time.Hour}}))
				run := registerProcedure(e, "run", func(c *flow.Context) error { return flow.Do(c, "a", starts.step(f)) })
				step := registerProcedure(e, "step", func(c *flow.Context) error { return flow.Do(c, "a", starts.step(f), inLimit("")) })
				for i := range 25 {
					if kind == "run" {
						enqueue(f, run, fmt.Sprint(i), "", 0)
					} else {
						start(f, step, fmt.Sprint(i), 0)
					}
				}

				f.clock.RunFor(t, 59*time.Minute, e)
				require.Len(t, starts.sorted(), 10)
				require.Equal(t, 10, statsOf(f, e).Starts)
				f.clock.RunUntilIdle(t, e)

				require.Len(t, starts.sorted(), 25)
				require.Equal(t, 10, starts.mostIn(time.Hour))
				require.LessOrEqual(t, f.clock.Now().Sub(began), 2*(time.Hour+time.Hour/32))
			})
		})
	}
}

func TestLimitRatePerKeyCountsEachAttempt(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		starts := map[string]*startTimes{"failing": {}, "other": {}}
		e := f.engine(limitOf(flow.Limit{PerKey: flow.Quota{Rate: 2, Per: time.Minute}}))
		fail := failTimes(4)
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			opts := inLimit(c.RunID())
			opts.Backoff = constantBackoff(time.Millisecond)
			return flow.Do(c, "a", func(ctx context.Context) error {
				if _ = starts[c.RunID()].step(f)(ctx); c.RunID() == "failing" {
					return fail(ctx)
				}
				return nil
			}, opts)
		})
		start(f, w, "failing", 0)
		f.clock.RunFor(t, time.Second, e)
		requireWaitsFor(f, e, "failing", "limit l failing")
		start(f, w, "other", 0)
		f.drain(e)
		f.requireStatus(e, "other", "DONE")

		f.clock.RunUntilIdle(t, e)

		require.Len(t, starts["failing"].sorted(), 5)
		require.Equal(t, 2, starts["failing"].mostIn(time.Minute))
	})
}

func lastPassAt(f *fixture, e *flow.Engine) time.Time {
	f.t.Helper()
	set, err := limits.Open(e.Store())
	require.NoError(f.t, err)
	report, err := set.Report(f.ctx(), "l")
	require.NoError(f.t, err)
	return report.PassedAt
}

// The admitted runs wait for the only worker for several periods. Later runs must not be admitted meanwhile.
func TestLimitRateCountsFromWhenTheWorkBegins(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var starts startTimes
		opts := limitOf(flow.Limit{Total: flow.Quota{Rate: 2, Per: time.Minute}})
		opts.Workers, opts.LeaseFor = 1, time.Hour
		e := f.engine(opts)
		w := registerProcedure(e, "w", func(c *flow.Context) error { return flow.Do(c, "a", starts.step(f)) })
		hang, isHanging, wake := newGate(f)
		start(f, registerProcedure(e, "long", func(c *flow.Context) error { return new(stepJournal).do(c, "a", hang) }), "long", 0)
		drained := f.drainAside(e)
		f.awaitClosed(isHanging)
		for i := range 6 {
			enqueue(f, w, fmt.Sprint(i), "", 0)
		}
		for range 3 {
			pollUntil(f, "a pass has run", func() bool {
				require.NoError(t, e.SetQuota(f.ctx(), "l", "unused", nil)) // nudges
				return statsOf(f, e).Holders >= 2 && lastPassAt(f, e).Equal(f.clock.Now())
			})
			f.clock.Advance(2 * time.Minute)
		}

		wake()
		f.awaitClosed(drained)
		f.clock.RunUntilIdle(t, e)

		require.Len(t, starts.sorted(), 6)
		require.Equal(t, 2, starts.mostIn(time.Minute))
	})
}

func TestLimitWithoutConcurrencyForgetsSleepingRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(limitOf(flow.Limit{Total: flow.Quota{Rate: 5, Per: time.Minute}}))
		w := registerSlotHolder(e, &begun)
		for i := range 8 {
			enqueue(f, w, fmt.Sprint(i), "", 0)
		}

		f.clock.RunUntilIdle(t, e)
		require.Len(t, begun.all(), 8)
		require.Zero(t, statsOf(f, e).Holders)

		require.NoError(t, e.SetQuota(f.ctx(), "l", "", &flow.Quota{Concurrency: -1}))
		require.NoError(t, e.Signal(f.ctx(), "0", "end", nil, ""))
		f.drain(e)
		f.requireStatus(e, "0", "DONE")
	})
}
