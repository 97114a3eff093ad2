package flow_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestKeepCoversOnlyItsBranchAndTheJoinedOnes(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin(
			s.charge("a"), inParallel(s.charge("b")), keepActions, keepActions,
			s.charge("c"), inParallel(s.charge("d"), inOrder(waitFor("go"), s.charge("e"), keepActions)), awaitParcel,
		)
		s.signal("go")
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))

		s.cancel()

		s.requireOutcome("CANCELLED", "charge a", "charge b", "charge c", "charge d", "charge e", "refund d", "refund c")
		s.requireActions("a kept", "b kept", "c undone", "d undone", "e kept")
	})
}

func TestKeepThatADeployPutsBeforeAChargeDoesNotKeepIt(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.charge("a"), s.charge("b"), awaitParcel)
		s.deploy(s.charge("a"), keepActions, s.charge("b"), awaitParcel)
		s.cancel()
		s.requireOutcome("CANCELLED", "charge a", "charge b", "refund b")
	})
}

func TestKeepOutlivesItsCallAndCoversAnAddedAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.charge("b"), keepActions, waitFor("go"))
		s.deploy(s.charge("a"), s.charge("b"), keepActions, waitFor("go"), awaitParcel)
		s.signal("go")
		s.e = s.newEngine()
		registerProcedure(s.e, "w", rejectOrder) // a kept action need not be registered
		s.cancel()
		s.requireOutcome("FAILED", "charge b", "charge a")
	})
}

func TestInterceptorSeesActionsAndCannotPreventAKeep(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		var seen stepJournal
		s.opts.Interceptor = func(ctx context.Context, step flow.StepInfo, next func(context.Context) error) error {
			if seen.add(fmt.Sprintf("%s, %s, %t, %s", step.Step, step.Action, step.Undo, step.Kept)); step.Kept != nil {
				panic("bug")
			}
			return next(ctx)
		}
		s.begin(s.charge("a"), keepActions, s.charge("b"), rejectOrder)
		s.requireOutcome("FAILED", "charge a", "charge b", "refund b")
		require.Equal(t, []string{"a, charge, false, []", "keep a, , false, [a]", "b, charge, false, []", "undo b, charge, true, []"}, seen.all())
	})
}

func TestSuccessKeepsOnlyTheActionsThatItReached(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin(s.charge("a"), s.charge("b"), awaitParcel)
		s.e = s.newEngine()
		s.registerAction(s.e)
		w := flow.Register(s.e, "w", func(c *flow.Context, _ int) (int, error) { return 42, s.charge("b")(c) })
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), `open actions "a";`)
		_, err := w.SignalWithStart(s.ctx(), "r", 0, "shipped", 0, "") // a blocked run does not start over
		require.NoError(t, err)
		s.drain(s.e)
		s.requireBlocked(`open actions "a";`, "charge a", "charge b")

		s.loseReplies("refund a")
		s.cancel()
		s.requireActions("a undoing", "b kept")
		s.replies.Clear()
		s.advance(time.Minute)

		s.requireOutcome("DONE", "charge a", "charge b", "refund a")
		s.requireActions("a undone", "b kept")
		require.Equal(t, 42, result(s.fixture, w.Handle("r")))
	})
}

func TestContinueAsNewWithAnOpenActionBlocks(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.charge("a"), continueAsNew)
		s.requireBlocked("call Keep", "charge a")
		s.deploy(s.charge("a"), waitFor("go"), keepActions, continueAsNew)
		s.clock.Advance(time.Minute)
		s.signal("go")
		s.requireOutcome("WAITING", "charge a", "charge a")

		s.deploy(s.charge("a"), continueAsNew)
		s.cancel()

		s.requireOutcome("CANCELLED", "charge a", "charge a", "refund a")
	})
}

// beginAndFreezeBeforeInsert freezes a process just before it sends its nth checkpoint, and lets its lease expire.
func (s *saga) beginAndFreezeBeforeInsert(n int64, calls ...call) (p *freezingProcess) {
	var inserts atomic.Int64
	p = newFreezingProcessOn(s.fixture, clientWithCommandHook(s.fixture, "insert flow_checkpoints", func() {
		if inserts.Add(1) == n {
			p.freeze()
		}
	}), 1)
	s.deployOn(p.Engine, calls...)
	start(s.fixture, s.w, "r", 0)
	require.True(s.t, p.drainUntilFrozen(1))
	return p
}

func TestStalledProcessDoesNotActOnALateRecord(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		p := s.beginAndFreezeBeforeInsert(1, s.charge("a"))
		s.begin(rejectOrder)

		p.thaw()

		require.Contains(t, s.checkpoints(s.e, "r"), "action a: action")
		s.requireOutcome("FAILED")
		s.requireActions()
	})
}

func TestStalledProcessDoesNotActOnALateKeep(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		p := s.beginAndFreezeBeforeInsert(3, s.charge("a"), keepActions, s.step("ship"))
		s.decline("refund a")
		s.begin(rejectOrder)

		p.thaw()
		require.Contains(t, s.checkpoints(s.e, "r"), "keep a: keep")
		s.requireActions("a undoing")
		s.replies.Clear()
		s.advance(time.Minute)

		s.requireOutcome("FAILED", "charge a", "refund a")
	})
}

func TestStalledProcessCannotDecideToUndo(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		p := newFreezingProcess(s.fixture)
		s.deployOn(p.Engine, s.charge("a"), func(*flow.Context) error { p.freeze(); return errOrderRejected })
		start(s.fixture, s.w, "r", 0)
		require.True(t, p.drainUntilFrozen(1))
		s.begin(s.charge("a"), s.step("ship"), awaitParcel)

		p.thaw()

		s.requireOutcome("WAITING", "charge a", "ship")
	})
}
