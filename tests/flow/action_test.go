package flow_test

import (
	"context"
	"errors"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestActionsAreUndoneInReverseOrderAcrossBranches(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		items := func(c *flow.Context) error {
			_, err := flow.Map(c, "items", []string{"d", "e"}, 1, func(c *flow.Context, _ int, item string) (int, error) {
				return 0, s.charge(item)(c)
			})
			return err
		}
		s.decline("charge e")
		s.begin(s.charge("z"), inParallel(inOrder(waitFor("go"), s.charge("a")), s.charge("b")), items)
		s.requireActions("z open", "b open")

		s.signal("go")

		s.requireOutcome("FAILED", "charge z", "charge b", "charge a", "charge d", "refund d", "refund a", "refund b", "refund z")
		s.requireActions("z undone", "b undone", "a undone", "d undone", "e failed")
		require.ErrorIs(t, s.e.Resume(s.ctx(), "r"), flow.ErrFinished)
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
	})
}

func TestActionIsFinishedWithItsStoredInputDespiteCancelAndDefaults(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.opts.Step.MaxAttempts, s.opts.Step.Interruptible, s.opts.Step.MayRepeatAfterCrash = 1, true, true
		s.opts.Interceptor = func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
			return mongostore.Permanent(next(ctx))
		}
		s.loseReplies("charge old")
		s.begin(s.chargeAs("a", "old"))
		s.deploy(s.chargeAs("a", "new"), awaitParcel)
		s.cancel()
		s.advance(time.Minute)
		s.requireOutcome("RETRYING", "charge old")

		s.replies.Clear()
		s.advance(time.Minute)

		s.requireOutcome("CANCELLED", "charge old", "refund old")
		require.Equal(t, []string{"charge old", "charge old", "charge old", "refund old"}, s.requests.all())
	})
}

func TestActionIsNeverPipelined(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.opts.Step.MayRepeatAfterCrash = true
		var stored int
		s.begin(s.step("quote"), s.charge("a"), func(*flow.Context) error { stored = len(s.checkpoints(s.e, "r")); return nil })
		require.Equal(t, 3, stored)
	})
}

func TestActionResultThatCannotBeStoredIsAFailedAttempt(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		results, undone := []float64{math.NaN(), 7}, 0.0
		s.e = s.newEngine()
		action := flow.RegisterAction(s.e, "measure", func(context.Context, int) (out float64, _ error) {
			out, results = results[0], results[1:]
			return out, nil
		}, func(_ context.Context, _ int, out float64) error { undone = out; return nil })
		start(s.fixture, registerProcedure(s.e, "w", func(c *flow.Context) error {
			_, err := action.Do(c, "a", 0)
			return errors.Join(err, errOrderRejected)
		}), "r", 0)
		s.drain(s.e)
		s.requireOutcome("RETRYING")

		s.advance(time.Minute)

		s.requireOutcome("FAILED")
		require.InDelta(t, 7, undone, 0)
	})
}

func TestRunResultThatCannotBeStoredUndoesNothing(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.deploy()
		start(s.fixture, flow.Register(s.e, "NaN", func(c *flow.Context, _ int) (float64, error) { return math.NaN(), s.charge("a")(c) }), "r", 0)
		s.drain(s.e)
		s.requireBlocked("result", "charge a")
	})
}

func TestSuccessThatContradictsAPermanentErrorIsLogged(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.decline("charge a")
		p := s.beginAndFreezeBeforeInsert(2, s.charge("a"))
		s.replies.Clear()
		s.replies.Store("charge a", func() error { p.thaw(); return nil })
		s.begin(s.charge("a"))
		require.Contains(t, s.log.String(), "succeeded despite a Permanent error")
	})
}

func TestDecisionToUndoSurvivesADeploy(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.beginAndFreezeIn("refund b", s.charge("a"), s.charge("b"), rejectOrder)
		s.deploy(s.charge("a"), s.charge("b"), s.step("ship"))
		s.requireActions("a undoing", "b undoing")

		s.drain(s.e)

		s.requireOutcome("FAILED", "charge a", "charge b", "refund b", "refund a")
		require.Equal(t, "rejected", s.describe(s.e, "r").Summary.Outcome)
	})
}

func TestFailingUndoHoldsBackEarlierOnesAndRaisesTheAlarm(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.opts.Retention = time.Hour
		s.decline("refund b")
		s.deploy(s.charge("a"), s.charge("b"), rejectOrder)
		run, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: time.Hour})
		require.NoError(t, err)
		s.drain(s.e)
		s.advance(72 * time.Hour)
		s.cancel()
		s.requireOutcome("RETRYING", "charge a", "charge b")
		failing, err := s.e.Stats(s.ctx())
		require.NoError(t, err)
		require.EqualValues(t, 1, failing.Failing)
		require.Equal(t, "undo b", s.describe(s.e, "r").Summary.ActivePath)

		s.replies.Clear()
		s.e = s.newEngine()
		s.registerAction(s.e) // but not the workflow
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)

		s.requireOutcome("FAILED", "charge a", "charge b", "refund b", "refund a")
		_, err = run.Result(s.ctx())
		require.NotErrorIs(t, err, flow.ErrTimeout)
	})
}

func TestUndoHasItsOwnIdempotencyKey(t *testing.T) {
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.charge("a"), s.payment("undo a"), rejectOrder)
		s.requireOutcome("FAILED", "charge a", "undo a", "refund a")
	})
}

func TestResumeRetriesADeclinedActionIfNothingWasOpen(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.decline("charge b")
		s.begin(s.charge("a"), keepActions, s.charge("b"), awaitParcel)
		s.requireOutcome("FAILED", "charge a")
		s.replies.Clear()

		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)
		s.requireActions("a kept", "b open")
		s.deploy(rejectOrder)
		s.cancel()

		s.requireOutcome("FAILED", "charge a", "charge b", "refund b")
	})
}

func TestTerminateLogsOpenActionsAndABugUndoesNothing(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin(s.charge("a"), keepActions, s.charge("b"), func(*flow.Context) error { panic("bug") })
		s.requireBlocked("panic: bug", "charge a", "charge b")

		require.NoError(t, s.e.Terminate(s.ctx(), "r", ""))
		s.advance(time.Hour)

		s.requireOutcome("FAILED", "charge a", "charge b")
		s.requireActions("a kept", "b open")
		require.Contains(t, s.log.String(), `open actions; check whether they need undoing" run=r steps="\"b\""`)
	})
}

func TestUnfinishedActionStaysOpenAfterResumeAndTerminate(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.decline("charge a")
		s.begin(s.charge("a"))
		s.replies.Clear()
		s.loseReplies("charge a")
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)
		require.NoError(t, s.e.Terminate(s.ctx(), "r", ""))
		s.requireActions("a open")
	})
}

func TestRunStartsOverOnlyAfterItsLastUndo(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.decline("refund a")
		s.begin(s.charge("a"), awaitParcel)
		s.advance(parcelTimeout)
		_, err := s.w.SignalWithStart(s.ctx(), "r", 0, "shipped", 0, "")
		require.NoError(t, err)
		s.advance(time.Minute)
		s.requireOutcome("RETRYING", "charge a")

		s.replies.Clear()
		s.advance(time.Minute)

		s.requireOutcome("DONE", "charge a", "refund a", "charge a")
	})
}

func TestWaitReturnsAfterTheUndosOfAChild(t *testing.T) {
	withSaga(t, func(_ *testing.T, s *saga) {
		var done, waiting intWorkflow
		s.decline("refund waiting")
		s.deploy(s.charge("parent"), func(c *flow.Context) error { return inOrder(awaitsChild(done, "1"), awaitsChild(waiting, "2"))(c) })
		done = registerProcedure(s.e, "done", s.charge("done"))
		waiting = registerProcedure(s.e, "waiting", inOrder(s.charge("waiting"), awaitParcel))
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		s.cancel()
		s.requireOutcome("WAITING", "charge parent", "charge done", "charge waiting")

		s.replies.Clear()
		s.advance(time.Minute)

		s.requireOutcome("CANCELLED", "charge parent", "charge done", "charge waiting", "refund waiting", "refund parent")
	})
}

func TestAttachedChildIsCancelledBeforeTheUndosOfItsParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		var child intWorkflow
		s.decline("refund parent")
		s.deploy(s.charge("parent"), func(c *flow.Context) error { return startsChild(child, "child")(c) }, waitFor("go"), rejectOrder)
		child = registerProcedure(s.e, "child", inOrder(s.charge("child"), awaitParcel))
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)

		s.signal("go")

		s.requireOutcome("RETRYING", "charge parent", "charge child", "refund child")
	})
}

func TestActionAndItsUndoWaitForSlots(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(_ *testing.T, f *fixture) {
		s := newSaga(f)
		s.opts = concurrencyOf(1)
		s.opts.Step = inLimit("")
		s.begin(s.charge("a"), waitFor("go"), s.charge("b"))
		setConcurrency(f, s.e, -1)
		s.signal("go")
		s.cancel()
		s.requireOutcome("WAITING", "charge a")
		s.requireActions("a undoing")

		setConcurrency(f, s.e, 1)
		s.drain(s.e)

		s.requireOutcome("CANCELLED", "charge a", "refund a")
	})
}

func TestItemsOfAnActionAndItsUndoAreKept(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		e := streamingEngine(s.fixture, flow.Options{})
		action := flow.RegisterAction(e, "say", func(ctx context.Context, _ int) (int, error) { return 0, flow.Emit(ctx, "done") },
			func(ctx context.Context, _, _ int) error { return flow.Emit(ctx, "undone") })
		start(s.fixture, registerProcedure(e, "w", func(c *flow.Context) error {
			_, err := action.Do(c, "a", 0)
			return errors.Join(err, errOrderRejected)
		}), "r", 0)
		s.drain(e)
		require.Equal(t, []string{"a: done", "undo a: undone"}, keptOfFinished(s.fixture, "r"))
	})
}

func TestMisusedActionsAreRejectedBeforeAnyEffect(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.deploy()
		do, undo := func(context.Context, int) (int, error) { return 0, nil }, func(context.Context, int, int) error { return nil }
		for _, o := range []flow.StepOptions{{MaxAttempts: 1}, {IgnoreCancel: true}, {Interruptible: true}, {MayRepeatAfterCrash: true}} {
			require.Panics(t, func() { flow.RegisterAction(s.e, "x", do, undo, o) })
		}
		require.Panics(t, func() { flow.RegisterAction(s.e, "x", do, nil) })
		require.Panics(t, func() { flow.RegisterAction(s.e, "", do, undo) })
		require.Panics(t, func() { flow.RegisterAction(s.e, "charge", do, undo) })
		foreign := flow.RegisterAction(s.newEngine(), "x", do, undo)
		for cause, misuse := range map[string]call{
			"must not be empty":  s.chargeAs("", "a"),
			"the limit is":       s.chargeAs("a", strings.Repeat("x", 4<<20)),
			"must be registered": func(c *flow.Context) error { _, err := foreign.Do(c, "a", 0); return err },
		} {
			s.clock.Advance(time.Minute)
			s.begin(misuse)
			s.requireBlocked(cause)
			s.requireActions()
		}
	})
}
