package flow_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// reworded hides the type of the errors of calls.
func reworded(calls ...call) call {
	return func(c *flow.Context) error {
		if err := inOrder(calls...)(c); err != nil {
			return errors.New("order: " + err.Error())
		}
		return nil
	}
}

func (s *redoSaga) resume() {
	s.t.Helper()
	require.NoError(s.t, s.operator.Resume(s.ctx(), "r"))
	s.drain(s.e)
}

func TestResumeCallsAFunctionAgainThatReturnedItsOwnError(t *testing.T) {
	redoTest(t, func(_ *testing.T, s *redoSaga) {
		s.begin(s.charge("a"), keepActions, s.step("pack"), s.bug, s.step("ship"))
		s.resume()
		s.requireOutcome("FAILED", "charge a", "pack")

		s.isFixed.Store(true)
		s.resume()

		s.requireOutcome("DONE", "charge a", "pack", "ship")
	})
}

func TestResumeRetriesTheFailuresThatAnOwnErrorRewords(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		e := s.newEngine()
		s.decline("x")
		s.decline("y")
		s.beginOn(e, s.request("a"), reworded(inParallel(s.request("x"), s.child(e, "c", s.request("y")))), s.bug)
		s.resume()
		s.requireOutcome("FAILED", "a")
		s.replies.Clear()
		s.resume()
		s.requireStatus(e, "r", "FAILED")

		s.isFixed.Store(true)
		s.resume() // the failures that have been retried do not count

		s.requireStatus(e, "r", "DONE")
		require.ElementsMatch(t, []string{"a", "x", "y", "x", "y", "x", "y"}, s.requests.all())
	})
}

func TestResumeContinuesAMapThatAnOwnErrorHasStopped(t *testing.T) {
	redoTest(t, func(_ *testing.T, s *redoSaga) {
		s.begin(func(c *flow.Context) error {
			_, err := flow.Map(c, "items", []int{1, 2}, 1, func(c *flow.Context, _, item int) (int, error) {
				return 0, inOrder(s.step(fmt.Sprint(item)), s.bug)(c)
			})
			return err
		})
		s.requireOutcome("FAILED", "1")
		s.isFixed.Store(true)

		s.resume()

		s.requireOutcome("DONE", "1", "2")
	})
}

func TestResumeRefusesAnOwnErrorAfterWorkMayHaveBeenUndone(t *testing.T) {
	redoCases(t, map[string]func(s *redoSaga){
		"UndoneAction": func(s *redoSaga) { s.begin(s.failRefunded) },
		"RefundedByHand": func(s *redoSaga) {
			s.decline("ship")
			s.begin(s.payment("pay"), reworded(s.orRefund(s.request("ship"))))
		},
		"TimedOutWait": func(s *redoSaga) { s.begin(reworded(awaitParcel)); s.advance(parcelTimeout) },
		"CancelledChild": func(s *redoSaga) {
			e := s.newEngine()
			s.beginOn(e, awaitsChild(registerProcedure(e, "c", waitFor("end")), "c", rejectOrder))
		},
		"ChildHasUndone": func(s *redoSaga) { e := s.newEngine(); s.beginOn(e, reworded(s.child(e, "c", s.failRefunded))) },
	}, func(t *testing.T, s *redoSaga, stage func(s *redoSaga)) {
		stage(s)
		s.requireStatus(s.e, "r", "FAILED")

		err := s.operator.Resume(s.ctx(), "r")

		require.ErrorIs(t, err, flow.ErrFinished)
		require.ErrorContains(t, err, "Engine.Redo or `mongostore redo`")
		s.redo()
		require.Equal(t, 2, s.describe(s.e, "r").Period)
	})
}

// No call has failed here, so Resume cannot know that the step "refund" compensates.
func TestResumedRunIsBlockedIfItSkipsARefundByHand(t *testing.T) {
	redoTest(t, func(_ *testing.T, s *redoSaga) {
		s.begin(s.payment("pay"), s.orRefund(s.bug), s.step("ship"))
		s.isFixed.Store(true)

		s.resume()

		s.requireBlocked("step refund", "pay", "refund")
		s.requireBlocked("terminate and redo", "pay", "refund")
		require.Empty(s.t, s.describe(s.e, "r").Differences, "accepting them would ship the refunded order")

		require.NoError(s.t, s.operator.Terminate(s.ctx(), "r", "refunded"))
		s.redo()
		s.requireOutcome("DONE", "pay", "refund", "pay", "ship")
	})
}

func TestCancelCallsTheFunctionOfAResumedRunThatWaitsForItsSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		s := &redoSaga{rewindSaga: rewindSagaOn(f)}
		s.opts = concurrencyOf(1)
		s.deploy(s.payment("pay"), s.bug, s.orRefund(awaitParcel))
		enqueue(f, s.w, "r", "", 0)
		s.clock.RunFor(t, time.Minute, s.e)
		s.isFixed.Store(true)
		require.NoError(t, s.operator.Resume(s.ctx(), "r"))

		s.cancel()

		s.clock.RunFor(t, time.Minute, s.e)
		s.requireOutcome("CANCELLED", "pay", "refund")
	})
}
