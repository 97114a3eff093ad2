package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// redoSaga adds a bug that can be fixed without a deploy.
type redoSaga struct {
	*rewindSaga
	isFixed atomic.Bool
}

// redoTest runs a test that is not in the quick suite.
func redoTest(t *testing.T, test func(t *testing.T, s *redoSaga)) {
	t.Helper()
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) { test(t, &redoSaga{rewindSaga: s}) })
}

// redoCases calls redoTest for each case.
func redoCases[T any](t *testing.T, cases map[string]T, test func(t *testing.T, s *redoSaga, tc T)) {
	t.Helper()
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, cases, func(t *testing.T, s *rewindSaga, tc T) { test(t, &redoSaga{rewindSaga: s}, tc) })
}

// bug returns an error of the function's own until it is fixed.
func (s *redoSaga) bug(*flow.Context) error {
	if s.isFixed.Load() {
		return nil
	}
	return errOrderRejected
}

func (s *redoSaga) plan(id string) runquery.RedoPlan {
	s.t.Helper()
	plan, err := runquery.ControlOf(s.operator).PlanRedo(s.ctx(), id)
	require.NoError(s.t, err)
	return plan
}

func (s *redoSaga) redo() {
	s.t.Helper()
	require.NoError(s.t, s.operator.Redo(s.ctx(), "r"))
	s.drain(s.e)
}

func (s *redoSaga) fixAndRedo() {
	s.t.Helper()
	s.isFixed.Store(true)
	s.redo()
}

func (s *redoSaga) send(names ...string) {
	s.t.Helper()
	for _, name := range names {
		s.signal(name)
	}
}

func TestRedoBeginsARefundedRunAgainWithItsSignals(t *testing.T) {
	rewindTest(t, func(t *testing.T, base *rewindSaga) {
		s := &redoSaga{rewindSaga: base}
		s.begin(s.request("email"), s.charge("a"), s.echo, waitFor("go"), s.bug, s.echo, s.echo)
		s.sendItems("x", "y")
		s.signal("go")
		s.requireOutcome("FAILED", "email", "charge a", "x", "refund a")
		require.ErrorContains(t, s.operator.Resume(s.ctx(), "r"), "mongostore redo")
		s.requireUnchangedBy(func() {
			plan := s.plan("r")
			require.Equal(t, runquery.RedoBeginsAgain, plan.Kind)
			require.Equal(t, []string{"step email", "step a", "step x"}, plan.Repeats)
		})

		s.fixAndRedo()

		s.sendItems("x", "z") // the key of x is still known
		s.requireOutcome("DONE", "email", "charge a", "x", "refund a", "email", "charge a", "x", "y", "z")
		period := s.describe(s.e, "r").EndedPeriods[0]
		require.Equal(t, []string{"Redo", "FAILED"}, []string{period.EndedBy, period.Status})
		require.Equal(t, "undone", s.describePeriod(s.e, 1).Actions[0].State)
		require.NoError(t, s.describePeriod(s.e, 1).DecodeInput(new(int)))
	})
}

func TestRedoResumesARunIfResumeAcceptsIt(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		e := s.newEngine()
		s.decline("ship")
		s.beginOn(e, s.charge("a"), keepActions, s.child(e, "c", s.request("pack"), s.request("ship")))
		s.replies.Clear()
		plan := s.plan("r")
		require.Equal(t, runquery.RedoPlan{Kind: runquery.RedoResumes, Version: s.describe(e, "r").Summary.Version}, plan)

		require.NoError(t, s.operator.Redo(s.ctx(), "r"))

		s.requireStatus(e, "c", "RUNNING")
		s.drain(e)
		s.requireOutcome("DONE", "charge a", "pack", "ship")
		require.Empty(t, s.describe(e, "r").EndedPeriods)
	})
}

func TestRedoRestoresTheStartOptions(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		s := &redoSaga{rewindSaga: rewindSagaOn(f)}
		s.opts = concurrencyOf(1)
		s.deploy(s.charge("a"), func(c *flow.Context) error {
			c.SetLabel("stage", "charged")
			c.SetState("charged")
			return awaitBareSignal(c, "never")
		})
		labels := map[string]string{"shop": "7"}
		startWith(f, s.w, "r", flow.StartOptions{Labels: labels, Ticket: flow.Ticket{Limit: "l"}, Timeout: time.Hour})
		enqueue(f, registerProcedure(s.e, "other", waitFor("end")), "other", "", 0)
		s.clock.RunFor(t, 2*time.Hour, s.e)
		s.requireOutcome("CANCELLED", "charge a", "refund a")

		s.redo()

		requireWaitsFor(f, s.e, "r", "limit l")
		require.Equal(t, labels, s.describe(s.e, "r").Summary.Labels())
		var state string
		_, err := s.e.State(s.ctx(), "r", &state)
		require.NoError(t, err)
		require.Empty(t, state)
		require.NoError(t, s.e.Signal(s.ctx(), "other", "end", 0, ""))
		s.clock.RunFor(t, 59*time.Minute, s.e)
		s.requireOutcome("WAITING", "charge a", "refund a", "charge a")
		s.clock.RunFor(t, 3*time.Minute, s.e)
		s.requireOutcome("CANCELLED", "charge a", "refund a", "charge a", "refund a")
	})
}

func TestRedoBeginsARunAgainThatHasFailedAfterItsTimeout(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		s.deploy(s.request("hold"), func(c *flow.Context) error {
			if awaitBareSignal(c, "go") != nil {
				return errors.New("gave up")
			}
			return nil
		})
		startWith(s.fixture, s.w, "r", flow.StartOptions{Timeout: time.Hour})
		s.clock.RunFor(t, time.Hour, s.e)
		s.requireOutcome("FAILED", "hold")

		s.redo()

		s.signal("go")
		s.requireOutcome("DONE", "hold", "hold")
	})
}

func TestRedoRefusesARunThatWasCancelledAfterItsTimeout(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		s.deploy(s.charge("a"), waitFor("go"))
		startWith(s.fixture, s.w, "r", flow.StartOptions{Timeout: time.Hour})
		s.drain(s.e)
		s.clock.Advance(time.Hour)
		require.NoError(t, s.operator.Cancel(s.ctx(), "r"))
		s.drain(s.e)

		require.ErrorIs(t, s.operator.Redo(s.ctx(), "r"), mongostore.ErrConflict)
		s.requireOutcome("CANCELLED", "charge a", "refund a")
	})
}

func TestRedoReadsASuppliedSignalAheadOfALateOne(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		s.beginHeld(s.bug)
		s.sendJSON("shipped", "8")
		s.drain(s.e)
		require.NoError(t, s.supply(1, ""))
		s.drain(s.e)

		s.fixAndRedo()

		s.requireOutcome("DONE", "charge book", "1", "refund book", "charge book", "1")
	})
}

func TestRedoKeepsAPauseAndADelay(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		s.deploy(s.request("a"))
		startWith(s.fixture, s.w, "r", flow.StartOptions{At: s.clock.Now().Add(time.Hour)})
		require.NoError(t, s.e.Terminate(s.ctx(), "r", ""))
		s.pause("r")

		s.redo()

		requireWaitsFor(s.fixture, s.e, "r", "start")
		s.advance(time.Hour)
		require.Empty(t, s.effects.all())
		s.proceed()
		s.requireOutcome("DONE", "a")
	})
}

func TestRedoRepeatsOnlyThePeriodAfterContinueAsNew(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		s.e = s.newEngine()
		s.registerAction(s.e)
		w := flow.Register(s.e, "w", func(c *flow.Context, month int) (int, error) {
			err := inOrder(func(c *flow.Context) error { return say(c, fmt.Sprint("say ", month), fmt.Sprint(s.isFixed.Load())) },
				s.charge(fmt.Sprint(month)))(c)
			if err != nil || month == 2 {
				return 0, errors.Join(err, s.bug(c))
			}
			c.SetLabel("paid", "1")
			flow.Keep(c)
			return 0, flow.ContinueAsNew(2)
		})
		start(s.fixture, w, "r", 1)
		s.drain(s.e)

		s.fixAndRedo()

		s.requireOutcome("DONE", "charge 1", "charge 2", "refund 2", "charge 2")
		require.Equal(t, map[string]string{"paid": "1"}, s.describe(s.e, "r").Summary.Labels())
		require.Equal(t, []string{"say 1: false", "say 2: true"}, keptOfFinished(s.fixture, "r"))
		start(s.fixture, w, "r", 1)
		_, err := w.Start(s.ctx(), "r", 2)
		require.ErrorIs(t, err, mongostore.ErrExists, "Start still compares the first input")
	})
}

func TestRedoAfterARewindHasTheKeptSignalsAndNotTheDiscardedOne(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		s.begin(s.echo, s.echo, waitFor("go"), s.charge("a"), s.bug)
		s.sendItems("x", "wrong")
		s.rewind("signal item#2")
		s.proceed()
		s.sendItems("y")
		s.signal("go")
		s.requireRefusal(s.tryRewind("signal go#1"), "mongostore redo")

		s.fixAndRedo()

		s.proceed()
		s.requireOutcome("DONE", "x", "wrong", "y", "charge a", "refund a", "x", "y", "charge a")
		require.Equal(t, 3, s.describe(s.e, "r").Period)
	})
}

func TestRedoRunsChildrenAgainAfterEachFailure(t *testing.T) {
	type idCase struct {
		idOf func(c *flow.Context) string
		kept []string
	}
	redoCases(t, map[string]idCase{
		"ChildID": {func(c *flow.Context) string { return c.ChildID("c") }, []string{"r/c", "r/c~1", "r/c~2"}},
		"OwnID":   {func(*flow.Context) string { return "c" }, []string{"c"}},
	}, func(t *testing.T, s *redoSaga, tc idCase) {
		e := s.newEngine()
		grandchild := registerProcedure(e, "grandchild", inOrder(s.charge("g"), s.bug))
		child := registerProcedure(e, "child", func(c *flow.Context) error { return awaitsChild(grandchild, c.ChildID("g"), s.step("x"))(c) })
		s.beginOn(e, s.echo, func(c *flow.Context) error { return awaitsChild(child, tc.idOf(c))(c) })
		s.sendItems("item")
		require.ElementsMatch(t, []string{"step item", "step x", "step g"}, s.plan("r").Repeats)

		s.redo()
		s.requireStatus(e, "r", "FAILED")
		s.fixAndRedo()

		s.requireStatus(e, "r", "DONE")
		require.ElementsMatch(t, []string{
			"item", "x", "charge g", "refund g", "item", "x", "charge g", "refund g", "item", "x", "charge g",
		}, s.effects.all())
		for _, id := range tc.kept {
			s.describe(e, id)
		}
		mongostoretest.RequireNothingPending(t, e)
		require.NoError(t, e.Erase(s.ctx(), "r"))
		require.Empty(t, dumpDatabase(s.fixture).ofRuns().search(""))
	})
}

func TestRedoKeepsASignalTimelyForAFixedDeadline(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		deadline := s.clock.Now().Add(time.Hour)
		s.begin(s.charge("a"), func(c *flow.Context) error {
			_, err := flow.SelectUntil(c, "payment", deadline, flow.OnSignal[int]("paid"))
			return err
		}, waitFor("paid"), s.bug)
		require.NoError(t, s.e.Signal(s.ctx(), "r", "paid", 0, ""))
		s.advance(2 * time.Hour) // the run reads the signal only after the deadline

		s.fixAndRedo()

		s.requireOutcome("DONE", "charge a", "refund a", "charge a")
	})
}

func TestRedoLetsASelectChooseTheSameSignal(t *testing.T) {
	redoTest(t, func(_ *testing.T, s *redoSaga) {
		decide := func(c *flow.Context) error {
			i, err := flow.Select(c, "decision", 0, flow.OnSignal[int]("approve"), flow.OnSignal[int]("reject"))
			return errors.Join(err, s.step([]string{"approved", "rejected"}[i])(c))
		}
		s.begin(s.charge("a"), decide, waitFor("go"), s.bug)
		s.send("reject", "approve", "go")
		s.deploy(s.charge("a"), s.bug) // a period that never reaches the Select must pass its choice on
		s.redo()
		s.deploy(s.charge("a"), decide, waitFor("go"))

		s.redo()

		s.requireOutcome("DONE", "charge a", "rejected", "refund a", "charge a", "refund a", "charge a", "rejected")
	})
}

func TestRedoDoesNotHoldAWaitForASignalThatALaterWaitHasRead(t *testing.T) {
	redoTest(t, func(_ *testing.T, s *redoSaga) {
		optional := func(c *flow.Context) error { _, _ = flow.WaitForSignal[int](c, "coupon", time.Hour); return nil }
		s.begin(s.charge("a"), optional, s.echo, s.bug)
		s.advance(time.Hour)
		s.sendItems("x")

		s.fixAndRedo()

		s.advance(time.Hour)
		s.requireOutcome("DONE", "charge a", "x", "refund a", "charge a", "x")
	})
}

func TestRedoRejectsInvalidArguments(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		require.ErrorIs(t, e.Redo(f.ctx(), "absent"), mongostore.ErrNotFound)
		requireInvalidField(t, e.Redo(f.ctx(), ""), "id")
		requireInvalidField(t, inUserTransaction(f, func(ctx context.Context) error { return e.Redo(ctx, "r") }), "ctx")
	})
}
