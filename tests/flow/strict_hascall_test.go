package flow_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

func ifHasCall(name string, then call, otherwise ...call) call {
	return func(c *flow.Context) error {
		if c.HasCall(name) {
			return then(c)
		}
		return inOrder(otherwise...)(c)
	}
}

func TestHasCallFinishesTheRunsOfBothDeploys(t *testing.T) {
	strictCases(t, map[string]bool{"strict": true, "default": false}, func(t *testing.T, s *rewindSaga, isStrict bool) {
		s.opts.Strict = isStrict
		s.begin(s.charge("old"), awaitParcel)
		s.deploy(s.charge("new"), awaitParcel)
		start(s.fixture, s.w, "later", 0)
		s.drain(s.e)

		s.deploy(ifHasCall("step new", s.charge("new"), s.charge("old")), awaitParcel)
		require.NoError(t, s.e.Signal(s.ctx(), "later", "shipped", 0, ""))
		s.signal("shipped")

		s.requireOutcome("DONE", "charge old", "charge new")
		s.requireStatus(s.e, "later", "DONE")
	})
}

func TestHasCallKnowsEachKindOfStoredCall(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		stored := []string{
			"step a", "step b", "action b", "start c", "child c", "sleep d", "now e", "map items", "signal f#1", "step failing", "select s",
		}
		others := []string{"step d", "sleep a", "signal f#2", "start a", "step later"}
		var found []string
		look := func(c *flow.Context) error {
			found = nil
			for _, name := range append(others, stored...) {
				if c.HasCall(name) {
					found = append(found, name)
				}
			}
			return nil
		}
		s.loseReplies("failing")
		e := s.newEngine()
		finished := stepsCode("a", "charge b", "child c", "sleep d", "now e")(s, e)
		s.beginOn(e, look, finished, inParallel(sleepsInMap(1), waitFor("f"), s.request("failing"), selectsSignals("g")), s.step("later"))

		s.advance(time.Minute)

		require.Equal(t, stored, found)
	})
}

func TestHasCallFindsAnActionThatCrashedInItsFirstAttempt(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.beginAndFreezeIn("charge old", s.charge("old"))

		s.deploy(ifHasCall("step old", s.charge("old"), s.charge("new")))
		s.drain(s.e)

		s.requireOutcome("DONE", "charge old")
	})
}

func TestHasCallBlocksTheRunForAnInvalidName(t *testing.T) {
	names := map[string]string{"empty": "", "no kind": "pay", "only a kind": "step", "no number": "signal shipped", "undo": "undo pay"}
	strictCases(t, names, func(t *testing.T, s *rewindSaga, name string) {
		s.begin(ifHasCall(name, s.step("old"), s.step("new")))
		s.requireBlocked("HasCall: ")
	})
}

func TestHasCallIsTrueForTheCallToWhichTheRunWasRewound(t *testing.T) {
	type guarded struct {
		code, guard, from string
		effects           []string
	}
	strictCases(t, map[string]guarded{
		"step":             {"check", "step check", "step check", []string{"check", "check"}},
		"step as action":   {"check", "action check", "step check", []string{"check", "check"}},
		"child":            {"child c", "start c", "start c", []string{"c", "c"}},
		"sleep":            {"sleep d", "sleep d", "sleep d", nil},
		"an earlier point": {"check", "step check", "now first", []string{"check"}},
	}, func(t *testing.T, s *rewindSaga, tc guarded) {
		first := stepsCode("now kept", "now first")(s, nil)
		e := s.newEngine()
		s.beginOn(e, first, stepsCode(tc.code)(s, e), awaitParcel)
		e = s.newEngine()
		s.deployOn(e, guardedAddition(first, tc.guard, stepsCode(tc.code)(s, e), awaitParcel))

		s.rewind(tc.from)
		s.proceed()
		s.signal("shipped")

		s.requireOutcome("DONE", tc.effects...)
		require.Contains(t, s.checkpointsWhere(func(flow.Checkpoint) bool { return true }), tc.from)
	})
}

func TestHasCallForgetsARewindWithTheNextRewindOrPeriod(t *testing.T) {
	strictCases(t, map[string]func(s *rewindSaga){
		"rewind": func(s *rewindSaga) { s.rewind("step first"); s.proceed() },
		"period": func(s *rewindSaga) { s.proceed(); s.signal("shipped") },
	}, func(t *testing.T, s *rewindSaga, next func(s *rewindSaga)) {
		s.begin(s.step("first"), s.step("check"), awaitParcel)
		s.deploy(s.step("first"), ifHasCall("step check", s.step("check")), awaitParcel, continueAsNew)
		s.rewind("step check")

		next(s)

		s.requireCheckpoints("step first")
	})
}

func TestHasCallDoesNotLeadBackToARewoundCallThatTheRunHasPassed(t *testing.T) {
	type detour struct {
		isStrict, losesReply bool
		steps                []string
	}
	strictCases(t, map[string]detour{
		"checkpoint":                     {true, false, []string{"new"}},
		"checkpoint, without Strict":     {false, false, []string{"new"}},
		"failed attempt":                 {true, true, []string{"new"}},
		"failed attempt, without Strict": {false, true, []string{"new"}},
		"wait":                           {true, false, nil},
	}, func(t *testing.T, s *rewindSaga, tc detour) {
		s.opts.Strict = tc.isStrict
		s.begin(s.request("old"), awaitParcel)
		s.rewind("step old")
		replacement := inOrder()
		if tc.steps != nil {
			replacement = s.request("new")
		}
		if tc.losesReply {
			s.loseReplies("new")
		}
		s.deploy(replacement, awaitParcel)
		s.proceed()
		s.replies.Clear()

		s.deploy(ifHasCall("step old", s.request("old"), replacement), awaitParcel)
		s.advance(time.Minute)
		s.signal("shipped")

		s.requireOutcome("DONE", append([]string{"old"}, tc.steps...)...)
	})
}

func TestHasCallIsTrueForARewoundCallAfterAnAddedStep(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("check"), awaitParcel)
		s.rewind("step check")

		s.deploy(inParallel(inOrder(s.step("added"), sleepFor("added", time.Hour), ifHasCall("step check", s.step("check"))), awaitParcel))
		s.proceed()
		s.advance(time.Hour)

		s.requireOutcome("WAITING", "check", "added", "check")
	})
}

func TestHasCallIsTrueForARewoundCallAfterAnotherBranchHasGoneOn(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(inParallel(s.step("check"), inOrder(awaitParcel, s.step("other"))), awaitParcel)
		s.signal("shipped")
		s.rewind("step check")
		s.opts.Strict = false // so that the first branch may wait for the second
		otherHasReturned := make(chan struct{})
		afterOther := func(*flow.Context) error { <-otherHasReturned; return nil }
		markReturn := func(*flow.Context) error { close(otherHasReturned); return nil }

		s.deploy(inParallel(inOrder(afterOther, ifHasCall("step check", s.step("check"))), inOrder(awaitParcel, s.step("other"), markReturn)))
		s.proceed()

		s.requireOutcome("DONE", "check", "other", "other", "check")
	})
}
