package flow_test

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestResolveStepEndsARefundThatRetriesForever(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("refund")
		s.begin(func(c *flow.Context) error { return errors.Join(s.orRefund(awaitParcel)(c), s.step("deactivate")(c)) })
		s.cancel()
		s.advance(time.Minute)
		s.resolve("step refund", nil, nil)
		s.drain(s.e)
		require.Equal(t, []string{"refund"}, s.effects.all(), "the run stays paused")

		s.proceed() // before the backoff ends
		s.requireOutcome("CANCELLED", "refund", "deactivate")
		require.Equal(t, []string{"refund", "refund"}, s.requests.all())
		require.Equal(t, []string{"step refund"}, s.checkpointsWhere(func(cp flow.Checkpoint) bool { return cp.Resolved }))
		resolved := s.describe(s.e, "r").Checkpoints[1]
		require.Equal(t, 2, resolved.Attempts)
		require.Equal(t, time.Minute, resolved.Duration)
	})
}

func TestResolveStepAfterARewindReplacesTheResult(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	type resultCase struct {
		result any
		effect string
	}
	cases := map[string]resultCase{"Value": {70, "charge 70"}, "Nil": {nil, "charge 0"}}
	rewindCases(t, cases, func(t *testing.T, s *rewindSaga, tc resultCase) {
		s.beginWithWrongTax()
		require.ErrorIs(t, s.tryResolve("step tax", tc.result, nil), flow.ErrFinished)
		s.rewind("step tax")
		s.resolve("step tax", "the wrong type", nil)
		s.proceed()
		requireBlockedBy(s.fixture, s.e, "r", "step tax")

		s.rewind("step tax")
		s.resolve("step tax", tc.result, nil)
		s.proceed()
		s.requireOutcome("DONE", "order", tc.effect)
	})
}

func TestResolveStepWithAFailureReturnsAStepErrorThatResumeRetries(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		var failure atomic.Pointer[flow.StepError]
		s.loseReplies("b")
		s.begin(func(c *flow.Context) error {
			var stepErr *flow.StepError
			err := s.request("b")(c)
			if errors.As(err, &stepErr) {
				failure.Store(stepErr)
			}
			return err
		})
		s.resolve("step b", nil, errors.New("account closed"))
		s.proceed()
		s.requireOutcome("FAILED", "b")
		require.EqualError(t, failure.Load(), `flow: step "b" failed: account closed`)

		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)
		s.resolve("retry 1 b", nil, nil)
		s.proceed()
		s.requireOutcome("DONE", "b")
	})
}

func TestResolveStepKeepsTheFirstOutcome(t *testing.T) {
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.beginRetrying()
		s.hookOperator("insert flow_checkpoints", sync.OnceFunc(func() { s.expectNoError(s.e.ResolveStep(s.ctx(), "r", "step b", 1, nil)) }))
		s.requireRefusal(s.tryResolve("step b", 2, nil), "already has an outcome")
		s.requireUnchangedBy(func() {
			s.resolve("step b", 1, nil)
			s.requireRefusal(s.tryResolve("step b", 2, nil), "already has an outcome")
			s.requireRefusal(s.tryResolve("step b", nil, errOrderRejected), "already has an outcome")
			s.requireRefusal(s.tryResolve("step a", nil, nil), "already has an outcome")
		})
	})
}

func TestResolveStepRejectsInvalidArguments(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("b")
		s.begin(inParallel(s.request("b"), awaitParcel, sleepFor("nap", time.Hour)), s.step("later"))
		s.requireUnchangedBy(func() {
			for _, name := range []string{"", "b", "step later", "undo b", "sleep nap", "signal shipped#1", "blocked"} {
				requireInvalidField(t, s.tryResolve(name, nil, nil), "call")
			}
			requireInvalidField(t, s.tryResolve("step b", 1, errOrderRejected), "failure")
			requireInvalidField(t, s.tryResolve("step b", make(chan int), nil), "result")
			err := s.tryResolve("step b", strings.Repeat("x", 15<<20), nil)
			requireInvalidField(t, err, "result")
			require.ErrorIs(t, err, mongostore.ErrTooLarge)
		})
	})
}

func TestResolveStepEndsAWaitForASlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		s := rewindSagaOn(f)
		s.opts = concurrencyOf(1)
		s.deploy(s.request("a", inLimit("")), s.step("b"), awaitParcel)
		enqueue(f, registerProcedure(s.e, "holder", awaitParcel), "holder", "", 0)
		s.drain(s.e)
		start(f, s.w, "r", 0)
		s.drain(s.e)
		s.resolve("step a", nil, nil)
		s.proceed()
		require.Equal(t, []string{"b"}, s.effects.all())
		requireWaitsFor(f, s.e, "r", "signal shipped#1")
	})
}

func TestResolveStepPassesAnActionsResultToItsUndo(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("charge x")
		s.begin(s.charge("x"), rejectOrder)
		s.resolve("step x", "receipt for x", nil)
		requireInvalidField(t, s.tryResolve("undo x", nil, nil), "call")
		s.proceed()
		s.requireActions("x undone")
		require.Equal(t, []string{"charge x", "refund x"}, s.requests.all())
	})
}

func TestResolveStepWithAFailureOverridesTheResultOfAStalledAction(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		calls := []call{s.charge("x"), s.charge("y"), s.step("ship")}
		stalled := s.beginAndFreezeIn("charge y", calls...)
		s.resolve("step y", nil, errOrderRejected)
		stalled.thaw()
		require.Equal(t, []string{"charge x", "charge y"}, s.requests.all(), "the former holder must not begin to undo")
		s.deploy(calls...)
		s.proceed()
		s.requireOutcome("FAILED", "charge x", "charge y", "refund x")
		s.requireActions("x undone", "y failed")
	})
}

func TestResolveStepMarksAnUndoAsDoneByHand(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.decline("refund y")
		s.begin(s.charge("x"), s.charge("y"), rejectOrder)
		requireInvalidField(t, s.tryResolve("undo y", nil, errOrderRejected), "failure")
		s.resolve("undo y", nil, nil)
		s.requireUnchangedBy(func() { s.resolve("undo y", nil, nil) })
		s.proceed()
		s.requireOutcome("FAILED", "charge x", "charge y", "refund x")
		s.requireActions("x undone", "y undone")
	})
}
