package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestLimitQueuedRunIsWaitingWithoutAnEventOrTimer(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		w := registerSlotHolder(e, &begun)
		enqueue(f, w, "first", "acme", 0)
		enqueue(f, w, "second", "acme", 0)
		since := f.clock.Now()
		require.NoError(t, e.Signal(f.ctx(), "second", "end", nil, ""))
		require.NoError(t, e.Resume(f.ctx(), "second"))
		f.clock.RunFor(t, 24*time.Hour, e)

		d := f.describe(e, "second")
		require.Equal(t, []flow.Pending{{Name: "limit l acme", Since: since}}, d.Pending)
		require.Equal(t, []string{"WAITING", "limit l acme", ""}, []string{d.Summary.Status, d.Summary.ActivePath, d.Summary.Outcome})
		pending, err := admin.ForStore(e.Store()).Pending(f.ctx())
		require.NoError(t, err)
		require.Empty(t, pending)
		want := flow.LimitStats{Name: "l", Limit: concurrencyOf(1).Limits["l"], Holders: 1, Waiting: 1, WaitingSince: since}
		require.Equal(t, want, statsOf(f, e))

		require.NoError(t, e.Signal(f.ctx(), "first", "end", nil, ""))
		f.drain(e)
		f.requireStatus(e, "second", "DONE")
	})
}

func TestLimitRunKeepsItsSlotWhileItSleepsAndContinuesAsNew(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(concurrencyOf(1))
		w := flow.Register(e, "w", func(c *flow.Context, round int) (int, error) {
			if err := errors.Join(steps.do(c, fmt.Sprint(c.RunID(), round)), flow.Sleep(c, "rest", time.Hour)); err != nil || round == 1 {
				return 0, err
			}
			return 0, flow.ContinueAsNew(1)
		})
		enqueue(f, w, "a", "", 0)
		enqueue(f, w, "b", "", 0)

		f.clock.RunUntilIdle(t, e)

		require.Equal(t, []string{"a0", "a1", "b0", "b1"}, steps.all())
	})
}

func TestLimitStepFreesItsSlotDuringABackoff(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(concurrencyOf(1))
		opts, fail := inLimit(""), failTimes(1)
		opts.Backoff = constantBackoff(time.Hour)
		start(f, registerProcedure(e, "failing", func(c *flow.Context) error {
			return flow.Do(c, "a", func(ctx context.Context) error { steps.add("attempt"); return fail(ctx) }, opts)
		}), "failing", 0)
		other := registerProcedure(e, "w", func(c *flow.Context) error { return steps.doLimited(c, "a") })
		f.drain(e)
		f.requireStatus(e, "failing", "RETRYING")
		start(f, other, "other", 0)
		f.drain(e)
		require.Equal(t, []string{"attempt", "other a"}, steps.all())

		setConcurrency(f, e, -1)
		f.clock.RunFor(t, 2*time.Hour, e)
		requireWaitsFor(f, e, "failing", "limit l")
		setConcurrency(f, e, 1)
		f.drain(e)

		require.Equal(t, []string{"attempt", "other a", "attempt"}, steps.all())
		require.Equal(t, 2, f.describe(e, "failing").Checkpoints[0].Attempts)
	})
}

// The slow branch holds one of two slots until all its siblings have used the other.
func TestLimitBranchesTakeFreeSlotsWhileASiblingWorks(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, mode := range []string{"Drain", "Run"} {
		t.Run(mode, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				const branches = 8
				var inSteps overlap
				var begun, ended atomic.Int32
				siblingsEnded := make(chan struct{})
				e := f.engine(concurrencyOf(2))
				run := start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					return flow.ForEach(c, make([]int, branches), branches, func(c *flow.Context, i, _ int) error {
						return flow.Do(c, fmt.Sprint(i), func(context.Context) error {
							defer inSteps.enter()()
							if begun.Add(1) == 1 {
								awaitClosed(f, siblingsEnded)
							} else if ended.Add(1) == branches-1 {
								close(siblingsEnded)
							}
							return nil
						}, inLimit(""))
					})
				}), "r", 0)

				if mode == "Drain" {
					f.drain(e)
				} else {
					f.run(e)
				}

				result(f, run)
				require.Equal(t, 2, inSteps.highest())
				require.EqualValues(t, branches, begun.Load())
			})
		})
	}
}

// The sleeps only let the watcher see steps that are long-running, which must not keep later branches from their slots.
func TestLimitBranchesTakeFreeSlotsAfterLongRunningSteps(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		const branches = 6
		var begun, ended atomic.Int32
		siblingsEnded := make(chan struct{})
		opts := concurrencyOf(2)
		opts.StuckAfter = time.Millisecond
		e := f.engine(opts)
		*internalsOf(e).TimeSlice = 200 * time.Millisecond
		run := start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.ForEach(c, make([]int, branches), branches, func(c *flow.Context, i, _ int) error {
				return flow.Do(c, fmt.Sprint(i), func(context.Context) error {
					if n := begun.Add(1); n == 3 {
						awaitClosed(f, siblingsEnded)
					} else if time.Sleep(time.Duration(n) * 60 * time.Millisecond); ended.Add(1) == branches-1 {
						close(siblingsEnded)
					}
					return nil
				}, inLimit(""))
			})
		}), "r", 0)

		f.drain(e)

		result(f, run)
	})
}

func TestLimitSlowSiblingKeepsNoSlotOfAFinishedStep(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		hasUsedSlot, otherRan := make(chan struct{}), make(chan struct{})
		e := f.engine(concurrencyOf(1))
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Parallel(c,
				func(c *flow.Context) error { return steps.doLimited(c, "quick", func() { close(hasUsedSlot) }) },
				func(c *flow.Context) error {
					return new(stepJournal).do(c, "slow", func() { awaitClosed(f, otherRan) })
				})
		}), "r", 0)
		other := registerProcedure(e, "other", func(c *flow.Context) error { return steps.doLimited(c, "a", func() { close(otherRan) }) })
		f.run(e)
		f.awaitClosed(hasUsedSlot)

		result(f, start(f, other, "other", 0))

		require.Equal(t, []string{"r quick", "other a"}, steps.all())
	})
}

func TestLimitBranchNoticesAnAdmissionByAnotherProcess(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		admitted := make(chan struct{})
		e, other := f.engine(concurrencyOf(1)), f.engine(concurrencyOf(1))
		setConcurrency(f, other, -1)
		run := start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Parallel(c,
				func(c *flow.Context) error { return steps.doLimited(c, "a", func() { close(admitted) }) },
				func(c *flow.Context) error {
					return new(stepJournal).do(c, "slow", func() { awaitClosed(f, admitted) })
				})
		}), "r", 0)
		drained := f.drainAside(e)
		awaitPending(f, other, "r", "limit l")

		setConcurrency(f, other, 1)
		pollUntil(f, "the step has begun", func() bool { f.drain(other); return len(steps.all()) > 0 })

		f.awaitClosed(drained)
		result(f, run)
	})
}

func TestLimitCancelOfABacklogCallsNoFunction(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withLimits(t, func(t *testing.T, f *fixture) {
		var calls atomic.Int32
		e := f.engine(concurrencyOf(1))
		setConcurrency(f, e, -1)
		run := enqueue(f, registerProcedure(e, "w", func(*flow.Context) error { calls.Add(1); return nil }), "r", "", 0)

		require.NoError(t, e.Cancel(f.ctx(), "r"))

		f.requireStatus(e, "r", "CANCELLED")
		_, err := run.Result(f.ctx())
		require.ErrorIs(t, err, flow.ErrCancelled)
		setConcurrency(f, e, 1)
		f.drain(e)
		require.Zero(t, calls.Load())
		require.Zero(t, statsOf(f, e).Waiting)
		require.NoError(t, e.Delete(f.ctx(), "r"))
	})
}

func TestLimitCancelEndsTheWaitOfAStepUnlessItIgnoresCancel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(concurrencyOf(1))
		setConcurrency(f, e, -1)
		undo := inLimit("")
		undo.IgnoreCancel = true
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(steps.doLimited(c, "a"), flow.Do(c, "undo", func(context.Context) error { steps.add("undo"); return nil }, undo))
		}), "r", 0)
		f.drain(e)

		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.drain(e)
		require.Equal(t, []string{"step a: cancelled"}, f.checkpoints(e, "r"))
		requireWaitsFor(f, e, "r", "limit l")
		setConcurrency(f, e, 1)
		f.drain(e)

		require.Equal(t, []string{"undo"}, steps.all())
		f.requireStatus(e, "r", "CANCELLED")
	})
}

func TestLimitCancelAfterACrashRepeatsOnlyTheStepsThatHadASlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var attempts atomic.Int32
		fanOut := func(during func()) func(*flow.Context) error {
			return func(c *flow.Context) error {
				return flow.ForEach(c, make([]int, 5), 5, func(c *flow.Context, i, _ int) error {
					return flow.Do(c, fmt.Sprint(i), func(context.Context) error { attempts.Add(1); during(); return nil }, inLimit(""))
				})
			}
		}
		old, e := newFreezingProcessWith(f, f.client, concurrencyOf(1)), f.engine(concurrencyOf(1))
		setConcurrency(f, e, -1)
		start(f, registerProcedure(e, "w", fanOut(func() {})), "r", 0)
		f.drain(e)
		setConcurrency(f, e, 1)
		registerProcedure(old.Engine, "w", fanOut(old.freeze))
		require.True(t, old.drainUntilFrozen(1))

		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.clock.RunUntilIdle(t, e)

		f.requireStatus(e, "r", "CANCELLED")
		require.EqualValues(t, 2, attempts.Load())
	})
}

// The deploy adds the ticket, so the wait begins after the crash, and suspends the run.
func TestLimitCancelDoesNotSkipAWaitingStepThatACrashedProcessMayHaveBegun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		old, e := newFreezingProcess(f), f.engine(concurrencyOf(1))
		start(f, registerProcedure(old.Engine, "w", func(c *flow.Context) error { return steps.do(c, "charge", old.freeze) }), "r", 0)
		require.True(t, old.drainUntilFrozen(1))
		registerProcedure(e, "w", func(c *flow.Context) error { return errors.Join(steps.doLimited(c, "charge"), steps.do(c, "ship")) })
		setConcurrency(f, e, -1)
		f.drain(e)
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.drain(e)
		requireWaitsFor(f, e, "r", "limit l")

		setConcurrency(f, e, 1)
		f.drain(e)

		require.Equal(t, []string{"step charge: result", "step ship: cancelled"}, f.checkpoints(e, "r"))
	})
}

func TestLimitWaitHoldsNoWorker(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		opts := concurrencyOf(1)
		opts.Workers = 1
		e := f.engineOn(f.client, mongostore.Config{}, opts)
		setConcurrency(f, e, -1)
		limited := registerProcedure(e, "limited", func(c *flow.Context) error { return steps.doLimited(c, "a") })
		free := registerProcedure(e, "free", func(c *flow.Context) error { return steps.do(c, "free") })
		start(f, limited, "step", 0)
		enqueue(f, free, "run", "", 0)
		f.run(e)
		awaitPending(f, e, "step", "limit l")

		result(f, start(f, free, "free", 0))

		require.Equal(t, []string{"free"}, steps.all())
	})
}

func TestLimitStepKeepsItsSlotWhileAnEngineLacksTheWorkflow(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		opts := limitOf(flow.Limit{Total: flow.Quota{Rate: 1, Per: time.Hour}})
		e, old := f.engine(opts), f.engine(opts)
		setConcurrency(f, e, -1)
		start(f, registerProcedure(e, "w", func(c *flow.Context) error { return steps.doLimited(c, "a") }), "r", 0)
		f.drain(e)
		require.NoError(t, e.SetQuota(f.ctx(), "l", "", nil))

		f.clock.RunFor(t, 20*time.Second, old)
		f.clock.RunFor(t, 20*time.Second, e)

		require.Equal(t, []string{"r a"}, steps.all())
	})
}

func TestLimitStepLosesItsSlotIfNoEngineHasTheWorkflow(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e, old := f.engine(concurrencyOf(1)), f.engine(concurrencyOf(1))
		setConcurrency(f, e, -1)
		start(f, registerProcedure(e, "w", func(c *flow.Context) error { return new(stepJournal).doLimited(c, "a") }), "r", 0)
		f.drain(e)
		setConcurrency(f, e, 1)

		f.clock.RunFor(t, 2*time.Minute, old)

		require.Zero(t, statsOf(f, e).Holders)
	})
}
