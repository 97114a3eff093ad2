package flow_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// requireRedoRefused also requires that the plan has the same reason, and that nothing is stored.
func (s *redoSaga) requireRedoRefused(id, reason string) {
	s.t.Helper()
	before := dumpDatabase(s.fixture).ofRuns().search("")
	plan := s.plan(id)
	require.Equal(s.t, runquery.RedoRefused, plan.Kind)
	require.Contains(s.t, plan.Reason, reason)
	s.requireRefusal(s.operator.Redo(s.ctx(), id), reason)
	plan.Kind = runquery.RedoBeginsAgain // as from a forged form
	s.requireRefusal(runquery.ControlOf(s.operator).RedoAsPlanned(s.ctx(), id, plan), reason)
	require.Equal(s.t, before, dumpDatabase(s.fixture).ofRuns().search(""))
}

func (s *redoSaga) terminate(id string) {
	s.t.Helper()
	require.NoError(s.t, s.e.Terminate(s.ctx(), id, ""))
	s.drain(s.e)
}

// failRefunded fails a run that Resume refuses.
func (s *redoSaga) failRefunded(c *flow.Context) error {
	return inOrder(s.charge("own"), rejectOrder)(c)
}

type redoRefusal struct {
	reason string
	stage  func(s *redoSaga)
}

func requireRedoRefusals(t *testing.T, cases map[string]redoRefusal) {
	t.Helper()
	redoCases(t, cases, func(_ *testing.T, s *redoSaga, tc redoRefusal) {
		tc.stage(s)
		s.requireRedoRefused("r", tc.reason)
	})
}

func TestRedoRefusesARunThatHasNotFailed(t *testing.T) {
	requireRedoRefusals(t, map[string]redoRefusal{
		"Waiting":   {"is WAITING", func(s *redoSaga) { s.begin(waitFor("go")) }},
		"Done":      {"is DONE", func(s *redoSaga) { s.begin(s.step("a")) }},
		"Cancelled": {"is CANCELLED", func(s *redoSaga) { s.begin(waitFor("go")); s.cancel() }},
		"Undoing":   {"is RETRYING", func(s *redoSaga) { s.loseReplies("refund own"); s.begin(s.failRefunded) }},
		"FailedAfterCancel": {"was cancelled", func(s *redoSaga) {
			s.begin(func(c *flow.Context) error { _ = awaitBareSignal(c, "go"); return errOrderRejected })
			s.cancel()
		}},
	})
}

func TestRedoRefusesAnActionThatMayStand(t *testing.T) {
	const isOpen = `run "r" has not undone the action "a"`
	requireRedoRefusals(t, map[string]redoRefusal{
		"Kept":       {`has kept the action "a"`, func(s *redoSaga) { s.begin(s.charge("a"), keepActions, s.failRefunded) }},
		"Open":       {isOpen, func(s *redoSaga) { s.begin(s.charge("a"), waitFor("go")); s.terminate("r") }},
		"UndoFailed": {isOpen, func(s *redoSaga) { s.loseReplies("refund a"); s.begin(s.charge("a"), rejectOrder); s.terminate("r") }},
		"NoOutcome":  {isOpen, func(s *redoSaga) { s.loseReplies("charge a"); s.begin(s.charge("a")); s.terminate("r") }},
		"NoOutcomeAfterResume": {isOpen, func(s *redoSaga) {
			s.loseReplies("charge a")
			s.begin(s.bug, s.charge("a"))
			s.fixAndRedo()
			s.terminate("r")
		}},
	})
}

func TestRedoRefusesADescendantWhoseEffectsMayStand(t *testing.T) {
	requireRedoRefusals(t, map[string]redoRefusal{
		"ActionOfGrandchild": {`run "g" has kept the action "x"`, func(s *redoSaga) {
			e := s.newEngine()
			s.beginOn(e, s.child(e, "c", s.child(e, "g", s.charge("x"))), s.failRefunded)
		}},
		"DeletedGrandchild": {`"g" was deleted`, func(s *redoSaga) {
			e := s.newEngine()
			s.beginOn(e, s.child(e, "c", s.child(e, "g", s.charge("x"))), s.failRefunded)
			require.NoError(s.t, e.Delete(s.ctx(), "g"))
		}},
		"ContinuedAsNew": {`"c" has continued as new`, func(s *redoSaga) {
			e := s.newEngine()
			s.beginOn(e, awaitsChild(flow.Register(e, "c", func(c *flow.Context, n int) (int, error) {
				if n > 0 {
					return 0, nil
				}
				return 0, inOrder(s.charge("x"), keepActions, func(*flow.Context) error { return flow.ContinueAsNew(1) })(c)
			}), "c"), s.failRefunded)
		}},
	})
}

func TestRedoWaitsUntilAChildHasUndoneItsActions(t *testing.T) {
	redoTest(t, func(_ *testing.T, s *redoSaga) {
		e := s.newEngine()
		s.loseReplies("refund x")
		s.beginOn(e, awaitsChild(registerProcedure(e, "c", inOrder(s.charge("x"), waitFor("end"))), "c", waitFor("go"), s.bug))
		s.signal("go")
		s.requireStatus(e, "r", "FAILED")
		s.requireRedoRefused("r", `"c" has not finished`)

		s.replies.Clear()
		s.advance(time.Minute)
		s.fixAndRedo()

		s.requireOutcome("WAITING", "charge x", "refund x", "charge x")
	})
}

func TestRedoOfAChildNamesItsTopLevelRun(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		e := s.newEngine()
		gpu := s.engine(flow.Options{Queue: "gpu"})
		s.beginOn(e, s.child(gpu, "c", s.child(gpu, "g", rejectOrder)))
		s.clock.RunUntilIdle(t, e, gpu)

		s.requireRefusal(gpu.Redo(s.ctx(), "g"), `redo its top-level run "r" in the queue ""`)
		require.NoError(t, e.Delete(s.ctx(), "r"))
		s.requireRefusal(gpu.Redo(s.ctx(), "g"), `its ancestor "r" was deleted`)
	})
}

func TestRedoRefusesATerminatedRunThatIsStillInAStep(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		pass, reached, open := newGate(s.fixture)
		s.replies.Store("x", func() error { pass(); return nil })
		s.deploy(s.request("x"))
		start(s.fixture, s.w, "r", 0)
		drained := s.drainAside(s.e)
		s.awaitClosed(reached)
		require.NoError(t, s.operator.Terminate(s.ctx(), "r", ""))
		s.requireRefusal(s.operator.Redo(s.ctx(), "r"), "may still be executing")

		open()
		s.awaitClosed(drained)
		s.redo()
		s.requireOutcome("DONE", "x", "x")
	})
}

func TestRedoRefusesMoreSignalsThanARunCanHold(t *testing.T) {
	redoCases(t, map[string]int{"Fits": 8, "TooMany": 9}, func(t *testing.T, s *redoSaga, parts int) {
		s.begin(s.charge("a"), inOrder(slices.Repeat([]call{waitFor("part")}, parts)...), s.bug)
		for range parts {
			require.NoError(t, s.e.Signal(s.ctx(), "r", "part", strings.Repeat("x", 250<<10), ""))
			s.drain(s.e)
		}
		if parts > 8 { // a run holds 2 MiB of the signals that it waits for
			s.requireRedoRefused("r", "cannot hold the 9 signals")
			return
		}
		s.fixAndRedo()
		s.requireOutcome("DONE", "charge a", "refund a", "charge a")
	})
}

func TestRedoRefusesTheOwnRunOfASchedule(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withCalendar(t, func(t *testing.T, c *calendar) {
		c.set(hourly)
		c.runFor(time.Hour)
		require.NoError(t, c.e.Terminate(c.ctx(), acmeSchedule, ""))

		err := c.e.Redo(c.ctx(), acmeSchedule)

		require.ErrorIs(t, err, mongostore.ErrConflict)
		require.ErrorContains(t, err, "belongs to a schedule")
	})
}

func TestRedoRefusesAPartlyErasedRun(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		s.begin(s.charge("a"), keepActions, s.failRefunded)
		require.True(t, crashInErase(s.fixture, 1, true))
		s.requireRedoRefused("r", "partly erased")
	})
}
