package flow_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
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

type cancelCause struct {
	At     time.Time
	Reason string
}

// publishCancellation makes the call, which must be cancelled, and then sets the results of Cancellation as the state.
func publishCancellation(t *testing.T, cancelled call) intFunc {
	return func(c *flow.Context, _ int) (int, error) {
		at, reason := c.Cancellation()
		assert.Zero(t, cancelCause{at, reason})
		err := cancelled(c)
		at, reason = c.Cancellation()
		c.SetState(cancelCause{at, reason})
		return 0, errors.Join(err, flow.Sleep(c, "replay", time.Minute))
	}
}

func (r *askedRun) requireCancellation(id string, at time.Time, reason string) {
	r.t.Helper()
	var got cancelCause
	_, err := r.caller.State(r.ctx(), id, &got)
	require.NoError(r.t, err)
	require.Equal(r.t, cancelCause{at.UTC(), reason}, got)
}

func TestRunAndChildGetTheFirstCancellation(t *testing.T) {
	t.Parallel()
	for name, reason := range map[string]string{"CancelWith": "moved <away>", "timeout": ""} {
		t.Run(name, func(t *testing.T) {
			withAskedRun(t, func(t *testing.T, r *askedRun) {
				var child intWorkflow
				parent := func(c *flow.Context) error { return awaitsChild(child, "child")(c) }
				r.start(publishCancellation(t, parent), flow.StartOptions{Timeout: time.Hour})
				child = flow.Register(r.e, "child", publishCancellation(t, waitFor("never")))
				want := r.clock.Now().Add(time.Hour)
				if r.clock.RunFor(t, time.Minute, r.e); reason != "" {
					want = r.clock.Now()
					require.NoError(t, r.caller.CancelWith(r.ctx(), "r", reason))
				}
				r.clock.Advance(24 * time.Hour)
				r.drain(r.e)
				require.NoError(t, r.caller.CancelWith(r.ctx(), "r", "second"))
				r.clock.RunFor(t, time.Hour, r.e)

				r.requireCancellation("r", want, reason)
				r.requireCancellation("child", want, reason)
				require.NoError(t, r.e.CheckReplay(r.ctx(), "r"))
			})
		})
	}
}

func TestContinueAsNewKeepsAnUndeliveredCancellation(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(func(c *flow.Context, generation int) (int, error) {
			if generation > 0 {
				_, _ = publishCancellation(t, waitFor("never"))(c, 0)
			}
			return 0, flow.ContinueAsNew(generation + 1)
		})
		for _, reason := range []string{"\xff", "\x00", strings.Repeat("x", 1025)} {
			requireInvalidField(t, r.caller.CancelWith(r.ctx(), "r", reason), "reason")
		}
		at := r.clock.Now()
		require.NoError(t, r.caller.CancelWith(r.ctx(), "r", "moved"))

		r.clock.RunFor(t, time.Hour, r.e)

		r.requireCancellation("r", at, "moved")
		r.requireStatus(r.e, "r", "CANCELLED")
	})
}

func TestCancellationWithoutAStoredTimeIsTheSameOnEveryReplay(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(publishCancellation(t, waitFor("never")))
		patchSnapshot(r.fixture, r.e, "r", func(run map[string]any) {
			run["cancel"], run["cancelled"] = true, map[string]any{"at": "2020-01-01T00:00:00Z", "reason": "outdated", "valid_in": bson.ObjectID{1}}
		})
		at := r.clock.Now()
		r.clock.RunFor(t, time.Hour, r.e)
		r.requireCancellation("r", at, "")
	})
}

func TestNowIsStoredAndNeverCancelled(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		var before, after time.Time
		r.start(func(c *flow.Context, _ int) (int, error) { return 0, waitFor("go")(c) })
		r.drain(r.e)
		r.deploy(func(c *flow.Context, _ int) (int, error) {
			before = flow.Now(c, "before")
			err := errors.Join(waitFor("go")(c), flow.Sleep(c, "hour", time.Hour))
			after = flow.Now(c, "after")
			return 0, err
		})
		require.NoError(t, r.e.CheckReplay(r.ctx(), "r"))
		began := r.clock.Now().UTC()
		r.clock.Advance(time.Microsecond)
		require.NoError(t, r.e.Cancel(r.ctx(), "r"))
		r.clock.RunFor(t, 2*time.Hour, r.e)

		require.Equal(t, []time.Time{began, began.Add(time.Hour)}, []time.Time{before, after})
		require.Equal(t, []string{"now before: result", "signal go#1: cancelled"}, r.checkpoints(r.e, "r")[:2])
	})
}

func TestDeadlinePrecedesALaterCancel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(publishCancellation(t, waitFor("never")), flow.StartOptions{Timeout: time.Hour})
		deadline := r.clock.Now().Add(time.Hour)
		r.clock.Advance(24 * time.Hour)
		require.NoError(t, r.caller.CancelWith(r.ctx(), "r", "late"))
		r.drain(r.e)
		r.requireCancellation("r", deadline, "late")
	})
}

func TestDeadlineThatAChildReportsFirstStaysTheCause(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		fastClock, deadline := new(mongostoretest.Clock), r.clock.Now().Add(time.Hour)
		fast := r.engineOn(r.client, mongostore.Config{Clock: fastClock}, flow.Options{Queue: "fast"})
		child := registerProcedure(fast, "child", waitFor("never"))
		r.start(publishCancellation(t, awaitsChild(child, "child")), flow.StartOptions{Timeout: time.Hour})
		r.drain(r.e)
		fastClock.RunFor(t, time.Hour, fast)
		_, err := r.e.Store().RetryNow(r.ctx(), "r")
		require.NoError(t, err)
		r.drain(r.e)
		r.requireCancellation("r", deadline, "")

		require.NoError(t, r.caller.CancelWith(r.ctx(), "r", "second"))
		r.drain(r.e)
		r.requireCancellation("r", deadline, "")
	})
}

func TestChildThatCompensatesDoesNotInheritTheCancellation(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		var child intWorkflow
		r.start(func(c *flow.Context, _ int) (int, error) {
			return 0, errors.Join(waitFor("never")(c), startsChild(child, "child")(c), flow.Sleep(c, "hour", time.Hour))
		})
		child = flow.Register(r.e, "child", publishCancellation(t, waitFor("never")))
		parentEnd := r.clock.Now().Add(time.Hour)
		require.NoError(t, r.caller.CancelWith(r.ctx(), "r", "moved"))
		r.clock.RunFor(t, 2*time.Hour, r.e)
		r.requireCancellation("child", parentEnd, "")
	})
}

// effectLog records the steps that have had an effect.
type effectLog struct {
	mu   sync.Mutex
	done []string
}

func (l *effectLog) step(name string) func(context.Context) error {
	return func(context.Context) error {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.done = append(l.done, name)
		return nil
	}
}

func (l *effectLog) all() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return append([]string(nil), l.done...)
}

func (f *fixture) awaitClosed(ch <-chan struct{}) {
	f.t.Helper()
	select {
	case <-ch:
	case <-f.ctx().Done():
		f.t.Fatal("timed out")
	}
}

// drainAside drains e in the background. The channel is closed when that ends.
func (f *fixture) drainAside(e *flow.Engine) <-chan struct{} {
	ctx, done := f.ctx(), make(chan struct{})
	go func() {
		defer close(done)
		_, _ = e.Drain(ctx)
	}()
	return done
}

func TestCancelDoesNotAbandonACompensationInProgress(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		var isDown atomic.Bool
		e := f.engine(flow.Options{Step: flow.StepOptions{Backoff: func(int) time.Duration { return time.Minute }}})
		start(f, flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
			if err := flow.Do(c, "charge", log.step("charge")); err != nil {
				return "", err
			}
			parcel, err := flow.WaitForSignal[string](c, "shipped", 48*time.Hour)
			if err != nil {
				return "", errors.Join(err, flow.Do(c, "refund", func(ctx context.Context) error {
					if isDown.Load() {
						return errors.New("503")
					}
					return log.step("refund")(ctx)
				}, flow.StepOptions{IgnoreCancel: true}))
			}
			return parcel, nil
		}), "r", 0)
		f.drain(e)
		isDown.Store(true)
		f.clock.Advance(48 * time.Hour)
		f.drain(e)
		f.requireStatus(e, "r", "RETRYING")
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.drain(e)
		isDown.Store(false)
		f.clock.RunFor(t, time.Hour, e)
		require.Equal(t, []string{"charge", "refund"}, log.all(), "%v", f.checkpoints(e, "r"))
	})
}

func TestFormerLeaseHolderCannotCancelAStepThatTheNewHolderHasBegun(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		paused, unpause, charged, finishCharge := make(chan struct{}), make(chan struct{}), make(chan struct{}), make(chan struct{})
		engine := func(afterReserve func()) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engineThatStalls()
			return e, flow.Register(e, "order", func(c *flow.Context, _ int) (int, error) {
				if err := flow.Do(c, "reserve", log.step("reserve")); err != nil {
					return 0, err
				}
				afterReserve()
				if err := flow.Do(c, "charge", func(ctx context.Context) error {
					_ = log.step("charge")(ctx)
					close(charged)
					<-finishCharge
					return nil
				}); err != nil {
					return 0, err
				}
				_, err := flow.WaitForSignal[string](c, "shipped", 0)
				return 0, errors.Join(err, flow.Do(c, "refund", log.step("refund")))
			})
		}
		former, w := engine(sync.OnceFunc(func() { close(paused); <-unpause }))
		current, _ := engine(func() {})
		start(f, w, "r", 0)
		formerDone := f.drainAside(former)
		f.awaitClosed(paused)
		pollUntil(f, "the first step is stored", func() bool { return countStoredCheckpoints(f, "r") == 1 })
		require.NoError(t, current.Cancel(f.ctx(), "r"))
		f.clock.Advance(2 * time.Hour)
		currentDone := f.drainAside(current)
		f.awaitClosed(charged)
		close(unpause)
		f.awaitClosed(formerDone)
		close(finishCharge)
		f.awaitClosed(currentDone)
		f.requireStatus(current, "r", "CANCELLED")
		require.Equal(t, []string{"reserve", "charge", "refund"}, log.all(), "%v", f.checkpoints(current, "r"))
	})
}

func TestFormerLeaseHolderDoesNotRepeatAStepAfterItsCompensation(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		paused, unpause := make(chan struct{}), make(chan struct{})
		engine := func(inFirstStep func()) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engineThatStalls()
			return e, flow.Register(e, "order", func(c *flow.Context, _ int) (int, error) {
				_ = flow.Do(c, "check", func(context.Context) error { inFirstStep(); return nil })
				_ = flow.Do(c, "reserve", log.step("reserve"))
				if _, err := flow.WaitForSignal[int](c, "paid", time.Minute); err != nil {
					_ = flow.Do(c, "release", log.step("release"))
				}
				return flow.WaitForSignal[int](c, "closed", 0)
			})
		}
		former, w := engine(sync.OnceFunc(func() { close(paused); <-unpause }))
		current, _ := engine(func() {})
		start(f, w, "r", 0)
		formerDone := f.drainAside(former)
		f.awaitClosed(paused)
		f.clock.Advance(2 * time.Hour)
		f.clock.RunFor(t, time.Minute, current)
		require.Equal(t, []string{"reserve", "release"}, log.all())
		close(unpause)
		f.awaitClosed(formerDone)
		require.Equal(t, []string{"reserve", "release"}, log.all())
	})
}

func TestDeferredCompensationDoesNotRunAfterGoexit(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		e := f.engine(flow.Options{})
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			defer func() { _ = flow.Do(c, "refund", log.step("refund")) }()
			runtime.Goexit()
			return 0, nil
		}), "r", 0)
		f.drain(e)
		f.requireStatus(e, "r", "RETRYING")
		require.Empty(t, log.all())
	})
}

func TestCancelledBranchCompensatesWhileASiblingRetries(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{Step: flow.StepOptions{Backoff: constantBackoff(50 * time.Millisecond)}})
		*internalsOf(e).TimeSlice = time.Hour
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return 0, flow.Parallel(c, func(c *flow.Context) error {
				_ = flow.Do(c, "reserve", log.step("reserve"), flow.StepOptions{IgnoreCancel: true})
				err := flow.Do(c, "ship", log.step("ship"))
				return errors.Join(err, flow.Do(c, "release", log.step("release")))
			}, func(c *flow.Context) error {
				return flow.Do(c, "charge", func(context.Context) error { return errors.New("503") }, flow.StepOptions{IgnoreCancel: true})
			})
		}), "r", 0)
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.run(e)
		require.Eventually(t, func() bool { return len(log.all()) == 2 }, mongotest.Timeout, 20*time.Millisecond)
		require.Equal(t, []string{"reserve", "release"}, log.all())
	})
}

func TestStepWhoseCancellationIsCommittedIsNotAttemptedAfterACrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		crashing, proxy := engineBehindProxy(f, flow.Options{StopTimeout: time.Millisecond})
		ctx, crash := context.WithCancel(f.ctx())
		defer crash()
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) != "insert flow_checkpoints" {
				return mongotest.Pass
			}
			crash()
			return mongotest.Cut
		})
		start(f, registerProcedure(crashing, "w", func(c *flow.Context) error { return flow.Do(c, "charge", log.step("charge")) }), "r", 0)
		require.NoError(t, crashing.Cancel(f.ctx(), "r"))
		require.NoError(t, crashing.Run(ctx))
		require.Empty(t, f.checkpoints(crashing, "r"))

		e := f.engine(flow.Options{})
		registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Do(c, "charge", log.step("charge"), flow.StepOptions{IgnoreCancel: true})
		})
		f.clock.RunUntilIdle(t, e)

		require.Empty(t, log.all())
		f.requireStatus(e, "r", "CANCELLED")
	})
}

var inAnHour = flow.StartOptions{Timeout: time.Hour}

// deadlineOf returns the zero time if the run has no pending deadline.
func deadlineOf(f *fixture, e *flow.Engine, id string) time.Time {
	f.t.Helper()
	for _, call := range f.describe(e, id).Pending {
		if call.Name == "deadline" {
			return call.Until
		}
	}
	return time.Time{}
}

func requireTimedOut[Out any](f *fixture, e *flow.Engine, id string, run *flow.Handle[Out]) {
	f.t.Helper()
	f.requireStatus(e, id, "CANCELLED")
	require.Equal(f.t, "timed out: flow: cancelled", f.describe(e, id).Summary.Outcome)
	_, err := run.Result(f.ctx())
	require.ErrorIs(f.t, err, flow.ErrCancelled)
	require.ErrorIs(f.t, err, flow.ErrTimeout)
}

func TestTimeoutCancelsOnceAndCompensationHasNoDeadline(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		run := startWith(f, registerProcedure(e, "order", func(c *flow.Context) error {
			err := inOrder(steps.step("charge"), waitFor("shipped"))(c)
			return errors.Join(err, inOrder(sleepFor("bank opens", 24*time.Hour), steps.step("refund"))(c))
		}), "r", inAnHour)
		f.clock.RunFor(t, time.Hour-time.Second, e)
		requireWaitsFor(f, e, "r", "deadline", "signal shipped#1")
		require.Equal(t, "signal shipped#1", f.describe(e, "r").Summary.ActivePath)

		f.clock.RunFor(t, time.Second, e)
		requireWaitsFor(f, e, "r", "sleep bank opens")
		f.clock.RunUntilIdle(t, e)

		requireTimedOut(f, e, "r", run)
		require.Equal(t, []string{"charge", "refund"}, steps.all())
	})
}

func TestTimeoutIsStoredBeforeACallSeesIt(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		slowClock := mongostoretest.NewClock(f.clock.Now())
		fn := inParallel(steps.order(waitFor("a")), func(c *flow.Context) error {
			err := awaitBareSignal(c, "b")
			return errors.Join(err, awaitBareSignal(c, "undone"))
		})
		e := f.engine(flow.Options{})
		run := startWith(f, registerProcedure(e, "w", fn), "r", inAnHour)
		f.clock.RunFor(t, time.Hour, e)
		require.Equal(t, true, snapshotFields(f, e, "r")["cancel"])

		slow := f.engineOn(f.client, mongostore.Config{Clock: slowClock}, flow.Options{})
		registerProcedure(slow, "w", fn)
		require.NoError(t, slow.Signal(f.ctx(), "r", "undone", 1, ""))
		f.drain(slow)

		requireTimedOut(f, e, "r", run)
		require.Equal(t, []string{"charge", "refund"}, steps.all())
	})
}

func TestDeadlineCountsFromAtAndSurvivesCrashesAndContinueAsNew(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		at := f.clock.Now().Add(24 * time.Hour)
		loop := func(step func()) call {
			return func(c *flow.Context) error {
				work := func(c *flow.Context) error { return new(stepJournal).do(c, "work", step) }
				if err := inOrder(work, sleepFor("nap", time.Hour))(c); err != nil {
					return err
				}
				return flow.ContinueAsNew(0)
			}
		}
		e := f.engine(flow.Options{})
		run := startWith(f, registerProcedure(e, "w", loop(func() {})), "r", flow.StartOptions{At: at, Timeout: 5 * time.Hour})
		f.clock.Advance(24*time.Hour + time.Minute)
		crashed := newFreezingProcess(f)
		registerProcedure(crashed.Engine, "w", loop(crashed.freeze))
		require.True(t, crashed.drainUntilFrozen(1))

		f.clock.RunFor(t, 3*time.Hour, e)
		require.WithinDuration(t, at.Add(5*time.Hour), deadlineOf(f, e, "r"), 0)
		f.clock.RunFor(t, time.Hour, e)
		requireTimedOut(f, e, "r", run)
	})
}

func TestContinueAsNewAfterATimeoutEndsTheRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := startWith(f, flow.Register(e, "w", func(c *flow.Context, generation int) (int, error) {
			if err := awaitBareSignal(c, "go"); generation > 0 {
				return 0, err
			}
			return 0, flow.ContinueAsNew(1)
		}), "r", inAnHour)

		f.clock.RunFor(t, 3*time.Hour, e)

		requireTimedOut(f, e, "r", run)
	})
}

func TestLimitBacklogDoesNotCountAgainstTheTimeout(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := f.engine(concurrencyOf(1))
		w := registerProcedure(e, "w", waitFor("go"))
		enqueue(f, w, "first", "", 0)
		f.drain(e)
		run := startWith(f, w, "r", flow.StartOptions{Timeout: time.Hour, Ticket: flow.Ticket{Limit: "l"}})
		f.clock.RunFor(t, 2*time.Hour, e)
		require.Zero(t, deadlineOf(f, e, "r"))

		require.NoError(t, e.Signal(f.ctx(), "first", "go", 1, ""))
		f.drain(e)

		require.WithinDuration(t, f.clock.Now().Add(time.Hour), deadlineOf(f, e, "r"), 0)
		f.clock.RunFor(t, time.Hour, e)
		requireTimedOut(f, e, "r", run)
		require.Zero(t, statsOf(f, e).Holders)
	})
}

func TestResumeCountsTheTimeoutAgain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, fails := f.engine(flow.Options{LeaseFor: 24 * time.Hour}), true
		startWith(f, registerProcedure(e, "w", inOrder(func(c *flow.Context) error {
			return flow.Do(c, "slow", func(context.Context) error {
				if !fails {
					return nil
				}
				f.clock.Advance(2 * time.Hour)
				pollUntil(f, "the timeout is stored", func() bool { return deadlineOf(f, e, "r").IsZero() })
				return mongostore.Permanent(errors.New("declined"))
			})
		}, waitFor("go"))), "r", inAnHour)
		f.drain(e)
		f.requireStatus(e, "r", "FAILED")

		fails = false
		require.NoError(t, e.Resume(f.ctx(), "r"))
		f.drain(e)

		requireWaitsFor(f, e, "r", "deadline", "signal go#1")
		require.WithinDuration(t, f.clock.Now().Add(time.Hour), deadlineOf(f, e, "r"), 0)
	})
}

var interruptible = flow.StepOptions{Interruptible: true}

// awaitInterrupt is the body of a step that lasts until its ctx ends.
func awaitInterrupt(f *fixture, ctx context.Context) error { //nolint:revive // all helpers take the fixture first
	awaitClosed(f, ctx.Done())
	assert.ErrorIs(f.t, context.Cause(ctx), flow.ErrCancelled) //nolint:testifylint // not in the test's goroutine
	return ctx.Err()
}

func TestInterruptibleStepEndsWhenItsRunIsStopped(t *testing.T) {
	cancel := func(f *fixture, e *flow.Engine) error { return e.Cancel(f.ctx(), "r") }
	timeOut := func(f *fixture, _ *flow.Engine) error { f.clock.Advance(time.Hour); return nil }
	terminate := func(f *fixture, e *flow.Engine) error { return e.Terminate(f.ctx(), "r", "") }
	for name, test := range map[string]struct {
		stop     func(*fixture, *flow.Engine) error
		isRemote bool
		status   string
		steps    []string
	}{
		"Cancel":           {cancel, false, "CANCELLED", []string{"charge", "refund"}},
		"remote Cancel":    {cancel, true, "CANCELLED", []string{"charge", "refund"}},
		"Terminate":        {terminate, false, "FAILED", []string{"charge"}},
		"remote Terminate": {terminate, true, "FAILED", []string{"charge"}},
		"Timeout":          {timeOut, false, "CANCELLED", []string{"charge", "refund"}},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				var attempts atomic.Int64
				e := f.engine(flow.Options{LeaseFor: 24 * time.Hour, Step: flow.StepOptions{MaxAttempts: 1}})
				operator := e
				if test.isRemote {
					operator = f.engine(flow.Options{})
				}
				startWith(f, registerProcedure(e, "w", steps.order(func(c *flow.Context) error {
					return flow.Do(c, "model", func(ctx context.Context) error {
						attempts.Add(1)
						f.expectNoError(test.stop(f, operator))
						return mongostore.Permanent(awaitInterrupt(f, ctx))
					}, interruptible)
				})), "r", inAnHour)

				f.drain(e)

				f.requireStatus(e, "r", test.status)
				require.Equal(t, test.steps, steps.all())
				require.EqualValues(t, 1, attempts.Load())
			})
		})
	}
}

func TestInterruptedStepKeepsItsResult(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			err := flow.Do(c, "charge", func(ctx context.Context) error {
				f.expectNoError(e.Cancel(f.ctx(), "r"))
				_ = awaitInterrupt(f, ctx)
				return nil
			}, interruptible)
			f.expectNoError(err)
			return errors.Join(steps.do(c, "ship"), steps.do(c, "refund"))
		}), "r", 0)

		f.drain(e)

		require.Equal(t, []string{"step charge: result", "step ship: cancelled", "step refund: result"}, f.checkpoints(e, "r"))
	})
}

func TestCancelInterruptsNeitherIgnoreCancelNorCompensation(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Step: interruptible})
		meet, _ := newRendezvous(f, 3)
		interrupted := make(chan struct{})
		outlast := func(ctx context.Context) error {
			meet()
			awaitClosed(f, interrupted)
			return ctx.Err()
		}
		start(f, registerProcedure(e, "w", inParallel(
			func(c *flow.Context) error {
				return flow.Do(c, "charge", outlast, flow.StepOptions{IgnoreCancel: true})
			},
			func(c *flow.Context) error {
				err := flow.Do(c, "model", func(ctx context.Context) error { meet(); return awaitInterrupt(f, ctx) })
				return errors.Join(err, flow.Do(c, "undo", func(ctx context.Context) error { close(interrupted); return ctx.Err() }))
			},
			func(c *flow.Context) error {
				return flow.Do(c, "cancel", func(context.Context) error { meet(); return e.Cancel(f.ctx(), "r") })
			},
		)), "r", 0)

		f.drain(e)

		want := []string{"step charge: result", "step cancel: result", "step model: cancelled", "step undo: result"}
		require.ElementsMatch(t, want, f.checkpoints(e, "r"))
	})
}

func TestTerminateInterruptsCompensation(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(awaitBareSignal(c, "go"), flow.Do(c, "undo", func(ctx context.Context) error {
				f.expectNoError(e.Terminate(f.ctx(), "r", "enough"))
				return awaitInterrupt(f, ctx)
			}, interruptible))
		}), "r", 0)
		require.NoError(t, e.Cancel(f.ctx(), "r"))

		f.drain(e)

		require.Equal(t, "enough", f.describe(e, "r").Summary.Outcome)
	})
}

func TestCancelAfterACrashCallsAnInterruptibleStepWithAnEndedContext(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		crashed := newFreezingProcess(f)
		start(f, registerFunc(crashed.Engine, funcOfOneStep(func(context.Context) error { crashed.freeze(); return nil })), "run", 0)
		require.True(t, crashed.drainUntilFrozen(1))
		var causes []error
		e := deployFunc(f, funcOfOneStep(func(ctx context.Context) error {
			causes = append(causes, context.Cause(ctx))
			return ctx.Err()
		}, interruptible))
		require.NoError(t, e.Cancel(f.ctx(), "run"))

		f.drain(e)

		require.Equal(t, []error{flow.ErrCancelled}, causes)
		f.requireStatus(e, "run", "CANCELLED")
	})
}

func TestInterruptedTransactionWritesNothing(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, account := f.engine(flow.Options{}), newTxAccount(f)
		start(f, registerFunc(e, funcOfOneTransaction(func(ctx context.Context) (int, error) {
			err := errors.Join(account.add(ctx, 1), e.Cancel(f.ctx(), "run"))
			_ = awaitInterrupt(f, ctx)
			return 0, err
		}, interruptible)), "run", 0)

		f.drain(e)

		f.requireStatus(e, "run", "CANCELLED")
		account.requireBalance(0)
	})
}

func TestInterruptibleStepsShareOnePoll(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const runs = 10
		e, rec := engineWithRecorder(f, flow.Options{})
		meet, haveBegun := newRendezvous(f, runs)
		w := registerFunc(e, funcOfOneStep(func(ctx context.Context) error { meet(); return awaitInterrupt(f, ctx) }, interruptible))
		for i := range runs {
			start(f, w, fmt.Sprint(i), 0)
		}
		f.run(e)
		awaitClosed(f, haveBegun)

		pollUntil(f, "one command has read all runs", func() bool {
			for _, command := range commandsTo(rec, "find flow_executions") {
				ids, _ := command.Lookup("filter", "_id", "$in").ArrayOK()
				fields, _ := command.Lookup("projection").DocumentOK()
				values, _ := ids.Values()
				if elements, _ := fields.Elements(); len(values) == runs && len(elements) == 1 {
					return true
				}
			}
			return false
		})

		operator := f.engine(flow.Options{})
		for i := range runs {
			require.NoError(t, operator.Cancel(f.ctx(), fmt.Sprint(i)))
		}
		for i := range runs {
			_, err := w.Handle(fmt.Sprint(i)).Result(f.ctx())
			require.ErrorIs(t, err, flow.ErrCancelled)
		}
	})
}

func TestStepIsInterruptedIfItsRunIsDeletedBetweenTwoPolls(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, operator := f.engine(flow.Options{LeaseFor: time.Hour}), f.engine(flow.Options{})
		ended := make(chan struct{})
		start(f, flow.Register(e, "w", funcOfOneStepWithInput(func(ctx context.Context) error {
			defer close(ended)
			assert.NoError(t, operator.Terminate(f.ctx(), "r", ""))
			assert.NoError(t, operator.Delete(f.ctx(), "r"))
			return awaitInterrupt(f, ctx)
		})), "r", 0)
		f.run(e)
		awaitClosed(f, ended)
	})
}
