package flow_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestStrictRunNeedNotReachTheExceptionsOfRewinds(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("tax"), s.charge("a"), s.step("mail"), awaitParcel)

		s.rewind("step tax", "step a", "step mail", "signal shipped#1")
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		s.proceed()
		s.requireOutcome("WAITING", "tax", "charge a", "mail", "tax")

		s.rewind("step tax") // keeps the earlier exceptions without naming them
		s.proceed()
		s.requireOutcome("WAITING", "tax", "charge a", "mail", "tax", "tax")
	})
}

func TestStrictRunProtectsAnExceptionOnceItHasReachedIt(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("tax"), awaitParcel, s.step("pay"), waitFor("end"))
		s.signal("shipped")
		s.rewind("step tax", "signal shipped#1", "step pay")
		s.proceed()

		s.deploy(s.step("tax"), awaitParcel, waitFor("end"), s.step("pay again"))
		s.signal("end")

		s.requireBlocked(missesCall("step pay"), "tax", "pay", "tax")
	})
}

func TestCancelledStrictRunStillReachesAnExceptionToUndoIt(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("tax"), s.step("check"), s.payment("pay"), s.orRefund(awaitParcel))
		s.rewind("step tax", "step pay")
		require.NoError(t, s.e.Cancel(s.ctx(), "r"))

		s.proceed()

		s.requireOutcome("CANCELLED", "tax", "check", "pay", "tax", "check", "refund")
	})
}

func TestRewindFreesAStrictRunFromAnUnreachableCheckpoint(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), s.step("stray"), awaitParcel)
		s.deploy(s.step("a"), awaitParcel)
		s.signal("shipped")
		s.requireBlocked(missesCall("step stray"), "a", "stray")

		s.rewind("step stray")
		s.proceed()

		s.requireOutcome("DONE", "a", "stray")
	})
}

func TestStrictRunIsNotResumedAfterItHasRepliedWithAFailure(t *testing.T) {
	strictCases(t, map[string]bool{"strict": true, "default": false}, func(t *testing.T, s *rewindSaga, isStrict bool) {
		s.opts.Strict = isStrict
		s.decline("pay")
		s.begin(func(c *flow.Context) (payErr error) {
			err := flow.Answer(c, "add", 0, func(int) (isPaid bool) { payErr = s.request("pay")(c); return payErr == nil })
			return errors.Join(err, payErr)
		})
		require.NoError(t, askUntilStored(s.ctx(), s.e, "key", 0))
		s.drain(s.e)
		s.requireOutcome("FAILED")

		require.Equal(t, isStrict, errors.Is(s.operator.Resume(s.ctx(), "r"), flow.ErrFinished))
	})
}

func TestStepThatKillsEachProcessCanBeResolved(t *testing.T) {
	strictCases(t, map[string]bool{"strict": true, "default": false}, func(t *testing.T, s *rewindSaga, isStrict bool) {
		s.opts.Strict = isStrict
		require.InDelta(t, 11, crashUntilDeadLettered(s.fixture, "r"), 1, "storing the step must not reset the count of crashes")
		require.NotEmpty(t, s.describe(s.operator, "r").DeadLetter)
		s.e = s.newEngine()
		registerProcedure(s.e, "poison", inOrder(s.step("parse"), s.step("next")))

		s.resolve("step parse", nil, nil)
		require.NoError(t, s.operator.Resume(s.ctx(), "r"))
		s.proceed()

		s.requireOutcome("DONE", "next")
	})
}

func TestUnfinishedChildOfADeletedRunBlocksTheNewParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]bool{"waits": false, "is cancelled": true}, func(t *testing.T, s *rewindSaga, isCancelled bool) {
		e := s.newEngine()
		s.beginOn(e, s.child(e, "c", s.step("child"), waitFor("end")))
		require.NoError(t, errors.Join(e.Terminate(s.ctx(), "r", ""), e.Delete(s.ctx(), "r")))

		start(s.fixture, s.w, "r", 0)
		s.drain(e)
		s.requireBlocked(`the unfinished child "c"`, "child")

		if isCancelled {
			s.cancel()
			s.requireOutcome("CANCELLED", "child")
			return
		}
		require.NoError(t, e.Signal(s.ctx(), "c", "end", 0, ""))
		s.drain(e)
		s.advance(time.Minute)
		s.requireOutcome("WAITING", "child", "child")
	})
}

func TestDefaultModeLogsAnActionThatTheFunctionHasMissed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	endings := map[string]call{"returns": inOrder(), "fails": rejectOrder, "continues": continueAsNew}
	rewindCases(t, endings, func(t *testing.T, s *rewindSaga, end call) {
		s.begin(s.chargeAs("monthly fee", "fee"), keepActions, sleepFor("month", billingMonth), end)

		s.deploy(s.chargeAs("fee", "fee"), keepActions, sleepFor("month", billingMonth), end)
		s.advance(billingMonth)

		require.Regexp(t, `level=ERROR msg="[^"]*without reaching actions[^"]*" run=r workflow=w steps="\\"monthly fee\\""`, s.log.String())
	})
}

func TestDefaultModeLogsAnActionThatIsUndoneUnreached(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), awaitParcel)

		s.deploy(rejectOrder, s.charge("a"), awaitParcel)
		s.signal("shipped")

		s.requireOutcome("FAILED", "charge a", "refund a")
		require.Contains(t, s.log.String(), "without reaching actions")
	})
}

func TestCancelledRunLogsARefundThatHasFailed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]bool{"fails": true, "succeeds": false}, func(t *testing.T, s *rewindSaga, fails bool) {
		s.begin(s.charge("a"), func(c *flow.Context) error {
			return errors.Join(awaitParcel(c), flow.Do(c, "give back", func(context.Context) error {
				if fails {
					return mongostore.Permanent(errOrderRejected)
				}
				return nil
			}))
		})

		s.cancel()

		s.requireStatus(s.e, "r", "CANCELLED")
		if fails {
			require.Regexp(t, `level=ERROR msg="[^"]*failed steps[^"]*" run=r workflow=w steps="\\"give back\\""`, s.log.String())
		} else {
			require.NotContains(t, s.log.String(), "level=ERROR")
		}
	})
}
