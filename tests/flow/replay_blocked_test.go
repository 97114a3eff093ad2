package flow_test

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// requireBlockedBy returns the retry state of a run that is blocked by a bug whose message contains cause.
func requireBlockedBy(f *fixture, e *flow.Engine, id, cause string) flow.Pending {
	f.t.Helper()
	d := f.describe(e, id)
	require.Equal(f.t, "RETRYING", d.Summary.Status, "run %q, outcome %q", id, d.Summary.Outcome)
	require.Equal(f.t, "blocked", d.Pending[0].Name, "run %q", id)
	require.Contains(f.t, d.Pending[0].Error, cause, "run %q", id)
	require.Equal(f.t, d.Pending[0].Error, d.Summary.Outcome)
	require.Empty(f.t, d.DeadLetter)
	return d.Pending[0]
}

// blockingBug is the body of a workflow, and a part of the message with which it blocks its run.
type blockingBug struct {
	cause string
	fn    func(c *flow.Context)
}

// requireEachBugBlocks starts a run per bug, with the key as its ID. No run may get past its bug.
func requireEachBugBlocks(f *fixture, bugs map[string]blockingBug) *flow.Engine {
	f.t.Helper()
	e := f.engine(flow.Options{})
	w := registerFunc(e, func(c *flow.Context) (int, error) {
		bugs[c.RunID()].fn(c)
		return 0, flow.Do(c, "after the bug", failTimes(0))
	})
	for id := range bugs {
		start(f, w, id, 0)
	}
	f.drain(e)
	for id, bug := range bugs {
		requireBlockedBy(f, e, id, bug.cause)
		require.NotContains(f.t, f.checkpoints(e, id), "step after the bug: result", "run %q", id)
	}
	return e
}

func TestBugBlocksRunUntilDeployFixesIt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const misuse = "a Context was used inside a step, in another branch or concurrently"
		bugs := map[string]blockingBug{
			"panic":  {"panic: nil map", func(*flow.Context) { panic("nil map") }},
			"Goexit": {"runtime.Goexit", func(*flow.Context) { runtime.Goexit() }},
			"panic in a branch": {"panic: nil map", func(c *flow.Context) {
				_ = flow.Parallel(c, func(*flow.Context) error { panic("nil map") })
			}},
			"sleep name used twice": {"is used twice", func(c *flow.Context) { _, _ = flow.Sleep(c, "x", 0), flow.Sleep(c, "x", 0) }},
			"step in a step": {misuse, func(c *flow.Context) {
				_ = flow.Do(c, "outer", func(context.Context) error { return flow.Do(c, "inner", failTimes(0)) })
			}},
			"label in a step": {misuse, func(c *flow.Context) {
				_ = flow.Do(c, "outer", func(context.Context) error { c.SetLabel("k", "v"); return nil })
			}},
			"outer Context in a branch": {misuse, func(c *flow.Context) {
				_ = flow.Parallel(c, func(*flow.Context) error { return flow.Do(c, "inner", failTimes(0)) })
			}},
			"recovered misuse": {"is used twice", func(c *flow.Context) {
				defer func() { _ = recover() }()
				new(stepLog).do(c, "x", "x")
			}},
		}
		requireEachBugBlocks(f, bugs)

		fixed := deployFunc(f, funcOfOneStep(failTimes(0)))
		f.clock.RunFor(t, time.Second, fixed)
		for id := range bugs {
			f.requireStatus(fixed, id, "DONE")
			require.Empty(t, f.describe(fixed, id).Summary.Outcome)
			require.Empty(t, f.describe(fixed, id).Pending)
		}
	})
}

// A checkpoint would hide the skipped work from the deploy that fixes the bug.
func TestStepWhoseGoroutineUsesContextGetsNoCheckpoint(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		useInGoroutine := func(c *flow.Context) func(context.Context) error {
			return func(context.Context) error {
				var wg sync.WaitGroup
				wg.Go(func() { _ = flow.Do(c, "inner", failTimes(0)) })
				wg.Wait()
				return nil
			}
		}
		e := requireEachBugBlocks(f, map[string]blockingBug{
			"run": {"a Context was used", func(c *flow.Context) { _ = flow.Do(c, "outer", useInGoroutine(c)) }},
		})

		require.Empty(t, f.checkpoints(e, "run"))
	})
}

func TestReturnWhileGoroutineUsesContextBlocksRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var leaked sync.WaitGroup
		inStep, release := make(chan struct{}), make(chan struct{})
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			leaked.Go(func() { _ = flow.Do(c, "call", func(context.Context) error { close(inStep); <-release; return nil }) })
			<-inStep
			return 0, nil
		})
		f.drain(e)
		close(release)
		leaked.Wait()

		requireBlockedBy(f, e, "run", "another goroutine used its Context")
	})
}

func TestWorkflowWithoutFunctionOrWithOtherInputBlocksRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		starter := f.engine(flow.Options{})
		start(f, flow.Register[string, int](starter, "job", nil), "run", "text")
		f.drain(starter)
		requireBlockedBy(f, starter, "run", `workflow "job" is not registered`)

		f.clock.RunFor(t, time.Second, deployFunc(f, funcOfOneStep(failTimes(0))))
		requireBlockedBy(f, starter, "run", "the input cannot be decoded into int")
	})
}

func TestBackoffOfBlockedRunDoublesUpToMinuteAndRestartsAfterFix(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		isBroken := true
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			if isBroken {
				panic("nil map")
			}
			return 0, flow.Sleep(c, "pause", time.Hour)
		})
		began := f.clock.Now()
		for i, seconds := range []time.Duration{1, 2, 4, 8, 16, 32, 60, 60} {
			f.drain(e)
			want := flow.Pending{
				Name: "blocked", Error: "panic: nil map", Attempts: i + 1, Since: began, Until: f.clock.Advance(seconds * time.Second),
			}
			require.Equal(t, want, requireBlockedBy(f, e, "run", "nil map"))
		}

		isBroken = false
		f.drain(e)
		f.requireStatus(e, "run", "WAITING")
		isBroken = true
		f.clock.RunFor(t, time.Hour, e)
		require.Equal(t, 1, requireBlockedBy(f, e, "run", "nil map").Attempts)
	})
}

func TestBadDeployKeepsDeadlinesAndAttempts(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		flaky := failTimes(9)
		good, _ := startFunc(f, func(c *flow.Context) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error {
					_, err := flow.WaitForSignal[int](c, "approval", 48*time.Hour)
					return err
				},
				func(c *flow.Context) error {
					return flow.Do(c, "flaky", flaky, flow.StepOptions{MaxAttempts: 2, Backoff: constantBackoff(47 * time.Hour)})
				},
			)
		})
		f.drain(good)
		f.clock.Advance(47 * time.Hour)
		f.clock.RunFor(t, time.Second, deployFunc(f, func(*flow.Context) (int, error) { panic("nil map") }))
		requireBlockedBy(f, good, "run", "nil map")

		f.clock.RunUntilIdle(t, good)

		checkpoints := f.describe(good, "run").Checkpoints
		require.Equal(t, []string{"step flaky: error", "signal approval#1: timeout"}, f.checkpoints(good, "run"))
		require.Equal(t, "failure 2", checkpoints[0].Error)
		require.Equal(t, 48*time.Hour, checkpoints[1].Duration)
	})
}

func TestBlockedRunIsNotWokenByExpiredDeadline(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) (int, error) { return flow.WaitForSignal[int](c, "approval", time.Millisecond) })
		f.drain(e)
		f.clock.RunFor(t, 2*time.Second, deployFunc(f, func(*flow.Context) (int, error) { panic("bad deploy") }))

		require.Equal(t, 2, requireBlockedBy(f, e, "run", "bad deploy").Attempts)
	})
}
