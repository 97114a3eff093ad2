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
