package flow_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRewindKeepsAnExceptedActionOpenForItsUndo(t *testing.T) {
	rewindCases(t, map[string]string{"ByStep": "step x", "ByRecord": "action x"}, func(t *testing.T, s *rewindSaga, except string) {
		s.begin(s.step("a"), s.charge("x"), awaitParcel)
		for _, from := range []string{"step a", "action x", "step x"} {
			s.requireRewindRefused(from, "cannot be dropped")
		}
		s.rewind("step a", except)
		s.requireCheckpoints("action x", "step x")
		s.cancel()
		s.proceed()
		s.requireStatus(s.e, "r", "CANCELLED")
		require.Equal(t, []string{"charge x", "refund x"}, s.requests.all())
	})
}

func TestRewindRefusesToDropAKeep(t *testing.T) {
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.charge("x"), s.step("a"), keepActions, rejectOrder)
		s.requireRewindRefused("step a", `"keep x"`)
		s.rewind("step a", "keep x")
		s.proceed()
		s.requireOutcome("FAILED", "charge x", "a", "a")
		s.requireActions("x kept")
	})
}

func TestRewindRefusesARunThatHasDecidedToUndo(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.loseReplies("refund x")
		s.begin(s.charge("x"), s.step("a"), rejectOrder)
		s.requireRewindRefused("step a", "begun to undo")
		s.replies.Clear()
		s.proceed()
		s.advance(time.Minute)
		s.requireOutcome("FAILED", "charge x", "a", "refund x")
		s.requireRewindRefused("step a", "begun to undo")
	})
}

func TestRewindRefusesATerminatedRunWithAnOpenAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.charge("x"), s.step("a"), awaitParcel)
		require.NoError(t, s.e.Terminate(s.ctx(), "r", "stuck"))
		s.requireRewindRefused("step a", `"step x" open`)
	})
}

func TestRewindRefusesAnActionWithoutAnOutcome(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.loseReplies("charge x")
		s.begin(s.step("a"), s.charge("x"))
		s.requireRewindRefused("step a", "has no outcome")
		s.resolve("step x", "receipt for x", nil)
		s.requireRewindRefused("step a", "cannot be dropped")
		s.rewind("step a", "step x")
		s.proceed()
		s.requireOutcome("DONE", "a", "charge x", "a")
	})
}

func TestRewindRepeatsAFailedAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]string{"ToItsStep": "step x", "ToItsRecord": "action x"}, func(_ *testing.T, s *rewindSaga, from string) {
		s.decline("charge x")
		s.begin(s.charge("x"), rejectOrder)
		s.replies.Clear()
		s.rewind(from)
		s.proceed()
		s.requireOutcome("FAILED", "charge x", "refund x")
	})
}

func TestRewindOpensTheActionsThatSuccessHadKept(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.charge("x"), s.request("ship"))
		s.rewind("step ship")
		s.decline("ship")
		s.proceed()
		s.requireOutcome("FAILED", "charge x", "ship", "refund x")
	})
}

func TestRewindToAResolvedActionBlocksUntilItIsResolvedAgain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("charge x")
		s.begin(s.charge("x"), awaitParcel)
		s.replies.Clear()
		s.resolve("step x", "a mistyped receipt", nil)
		s.rewind("step x")
		s.proceed()
		s.requireBlocked("resolve it again", "charge x")
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.advance(time.Hour)
		s.requireBlocked("resolve it again", "charge x")
		s.cancel()
		s.advance(time.Hour)
		s.requireBlocked("resolve it again", "charge x")

		s.resolve("step x", "receipt for x", nil)
		s.proceed()
		s.requireOutcome("CANCELLED", "charge x", "refund x")
	})
}
