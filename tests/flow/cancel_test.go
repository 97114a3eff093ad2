package flow_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// stepJournal records which steps were executed, in any engine and any branch.
type stepJournal struct {
	mu    sync.Mutex
	names []string
}

func (j *stepJournal) add(name string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.names = append(j.names, name)
}

func (j *stepJournal) all() []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Clone(j.names)
}

// do is a step that records its name, and then calls each of during.
func (j *stepJournal) do(c *flow.Context, name string, during ...func()) error {
	return flow.Do(c, name, func(context.Context) error {
		j.add(name)
		for _, fn := range during {
			fn()
		}
		return nil
	})
}

// registerProcedure registers a workflow that ignores its input and has no result.
func registerProcedure(e *flow.Engine, name string, fn func(*flow.Context) error) *flow.Workflow[int, int] {
	return flow.Register(e, name, func(c *flow.Context, _ int) (int, error) { return 0, fn(c) })
}

func awaitBareSignal(c *flow.Context, name string) error {
	_, err := flow.WaitForSignal[any](c, name, 0)
	return err
}

// cancelAndAge cancels a run from inside a step, and ages the activation's snapshot so that its next call notices.
func cancelAndAge(f *fixture, e *flow.Engine, id string) func() {
	return func() {
		assert.NoError(f.t, e.Cancel(f.ctx(), id)) //nolint:testifylint // not in the test's goroutine
		f.clock.Advance(2 * time.Second)
	}
}

func TestCancelEndsOneCallAndLetsTheFunctionCompensate(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		run := start(f, registerProcedure(e, "order", func(c *flow.Context) error {
			err := flow.Sleep(c, "delivery", 48*time.Hour)
			return errors.Join(err, steps.do(c, "refund"), awaitBareSignal(c, "refunded"))
		}), "r", 0)
		f.drain(e)

		for range 2 {
			require.NoError(t, e.Cancel(t.Context(), "r"))
			f.drain(e)
			f.requireStatus(e, "r", "WAITING")
		}
		require.NoError(t, e.Signal(t.Context(), "r", "refunded", nil, ""))
		f.drain(e)

		f.requireStatus(e, "r", "CANCELLED")
		require.Equal(t, []string{"sleep delivery: cancelled", "step refund: result", "signal refunded#1: signal"}, f.checkpoints(e, "r"))
		require.Equal(t, []string{"refund"}, steps.all())
		_, err := run.Result(f.ctx())
		require.ErrorIs(t, err, flow.ErrCancelled)
		require.ErrorIs(t, e.Cancel(t.Context(), "r"), flow.ErrFinished)
		require.ErrorIs(t, e.Cancel(t.Context(), "missing"), mongostore.ErrNotFound)
	})
}

func TestCancelReachesEachOpenBranchButNotTheirCaller(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		undoAfter := func(name string) func(*flow.Context) error {
			return func(c *flow.Context) error { return errors.Join(awaitBareSignal(c, name), steps.do(c, "undo "+name)) }
		}
		start(f, registerProcedure(e, "trip", func(c *flow.Context) error {
			err := flow.Parallel(c,
				func(c *flow.Context) error { return steps.do(c, "closed") },
				undoAfter("hotel"),
				func(c *flow.Context) error { return flow.Parallel(c, undoAfter("flight"), undoAfter("car")) },
			)
			return errors.Join(err, flow.Parallel(c, func(c *flow.Context) error { return steps.do(c, "apologize") }))
		}), "r", 0)
		f.drain(e)

		require.NoError(t, e.Cancel(t.Context(), "r"))
		f.drain(e)

		f.requireStatus(e, "r", "CANCELLED")
		require.ElementsMatch(t, []string{"closed", "undo hotel", "undo flight", "undo car", "apologize"}, steps.all())
		require.Subset(t, f.checkpoints(e, "r"), []string{"signal hotel#1: cancelled", "signal flight#1: cancelled", "signal car#1: cancelled"})
	})
}

func TestCancelNeitherInterruptsTheLastStepNorChangesTheOutcome(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := start(f, flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
			return flow.Step(c, "ship", func(ctx context.Context) (string, error) {
				cancelAndAge(f, e, "r")()
				return "shipped", ctx.Err()
			})
		}), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, "shipped", result(f, run))
	})
}

func TestCancelDuringAStepEndsTheNextCall(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		child := registerProcedure(e, "child", func(c *flow.Context) error { return steps.do(c, "child") })
		ship := func(c *flow.Context) error { return steps.do(c, "ship") }
		for id, test := range map[string]struct {
			next func(*flow.Context) error
			want string
		}{
			"step":   {ship, "step ship: cancelled"},
			"branch": {func(c *flow.Context) error { return flow.Parallel(c, ship) }, "step ship: cancelled"},
			"sleep":  {func(c *flow.Context) error { return flow.Sleep(c, "nap", time.Hour) }, "sleep nap: cancelled"},
			"start":  {func(c *flow.Context) error { _, err := flow.RunChild(c, child, "c", 0); return err }, "start c: cancelled"},
		} {
			start(f, registerProcedure(e, id, func(c *flow.Context) error {
				return errors.Join(steps.do(c, "charge", cancelAndAge(f, e, id)), test.next(c))
			}), id, 0)
			f.drain(e)

			f.requireStatus(e, id, "CANCELLED")
			require.Equal(t, []string{"step charge: result", test.want}, f.checkpoints(e, id))
		}
		require.Equal(t, slices.Repeat([]string{"charge"}, 4), steps.all())
	})
}

func TestCancelThatAnActivationMissesStillEndsItsWait(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "order", func(c *flow.Context) error {
			cancel := func() { assert.NoError(t, e.Cancel(f.ctx(), "r")) }
			return errors.Join(steps.do(c, "charge", cancel), awaitBareSignal(c, "shipped"))
		}), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "CANCELLED")
	})
}

func TestCancelRepeatsAStepThatACrashedProcessMayHaveBegun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		inBranch := func(c *flow.Context, fn func(*flow.Context) error) error { return flow.Parallel(c, fn) }
		inline := func(c *flow.Context, fn func(*flow.Context) error) error { return fn(c) }
		for id, call := range map[string][2]func(*flow.Context, func(*flow.Context) error) error{
			"inline": {inline, inline}, "after a branch": {inBranch, inline}, "in a branch": {inline, inBranch},
		} {
			var steps stepJournal
			deploy := func(e *flow.Engine, whileCharging ...func()) *flow.Workflow[int, int] {
				return registerProcedure(e, "order", func(c *flow.Context) error {
					return errors.Join(
						call[0](c, func(c *flow.Context) error { return steps.do(c, "reserve") }),
						call[1](c, func(c *flow.Context) error { return steps.do(c, "charge", whileCharging...) }),
						steps.do(c, "ship"), steps.do(c, "refund"))
				})
			}
			crashed, e := newFreezingProcess(f), f.engine(flow.Options{})
			start(f, deploy(crashed.Engine, crashed.freeze), id, 0)
			require.True(t, crashed.drainUntilFrozen(1))

			deploy(e)
			require.NoError(t, e.Cancel(t.Context(), id))
			f.drain(e)

			require.Equal(t, []string{"step reserve: result", "step charge: result", "step ship: cancelled", "step refund: result"},
				f.checkpoints(e, id), id)
			require.Equal(t, []string{"reserve", "charge", "charge", "refund"}, steps.all(), id)
		}
	})
}

func TestCancelEndsTheRetriesOfAFirstStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var attempts stepJournal
		e := f.engine(flow.Options{Step: flow.StepOptions{Backoff: func(int) time.Duration { return time.Second }}})
		order := registerProcedure(e, "order", func(c *flow.Context) error {
			return flow.Do(c, "charge", func(context.Context) error {
				if attempts.add(c.RunID()); c.RunID() == "in an attempt" {
					cancelAndAge(f, e, c.RunID())() // also ends the backoff
				}
				return errors.New("gateway unavailable")
			})
		})
		start(f, order, "in an attempt", 0)
		f.drain(e)
		start(f, order, "in a backoff", 0)
		f.drain(e)
		require.NoError(t, e.Cancel(t.Context(), "in a backoff"))
		f.drain(e)

		start(f, order, "after a backoff", 0)
		f.drain(e)
		f.clock.Advance(time.Minute)
		require.NoError(t, e.Cancel(t.Context(), "after a backoff"))
		f.drain(e)

		require.Equal(t, []string{"in an attempt", "in a backoff", "after a backoff"}, attempts.all())
		for _, id := range attempts.all() {
			f.requireStatus(e, id, "CANCELLED")
			require.Equal(t, []string{"step charge: cancelled"}, f.checkpoints(e, id))
		}
	})
}

func TestTerminateStopsARunBeforeItsNextStep(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		order := registerProcedure(e, "order", func(c *flow.Context) error {
			terminate := func() {
				assert.NoError(t, e.Terminate(f.ctx(), c.RunID(), "fraud")) //nolint:testifylint // not in the test's goroutine
				if c.RunID() == "deleted" {
					assert.NoError(t, e.Delete(f.ctx(), "deleted")) //nolint:testifylint // not in the test's goroutine
				}
				f.clock.Advance(2 * time.Second)
			}
			return errors.Join(steps.do(c, "charge", terminate), steps.do(c, "ship"))
		})
		run := start(f, order, "terminated", 0)
		start(f, order, "deleted", 0)
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, []string{"charge", "charge"}, steps.all())
		_, err := run.Result(f.ctx())
		require.Equal(t, &flow.WorkflowError{RunID: "terminated", Workflow: "order", Message: "fraud"}, err)
		_, err = e.Describe(t.Context(), "deleted")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
	})
}

func TestTerminateWinsAgainstAFunctionThatReturns(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "order", func(c *flow.Context) error {
			return steps.do(c, "ship", func() { assert.NoError(t, e.Terminate(f.ctx(), "r", "")) })
		}), "r", 0)
		f.clock.RunUntilIdle(t, e)

		f.requireStatus(e, "r", "FAILED")
		require.Equal(t, "terminated", f.describe(e, "r").Summary.Outcome)
	})
}
