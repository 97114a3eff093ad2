package flow_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func missed(calls ...string) (all []flow.Difference) {
	for _, name := range calls {
		all = append(all, flow.Difference{Call: name})
	}
	return all
}

// rollBack deploys the calls, and activates the run.
func (s *rewindSaga) rollBack(calls ...call) { s.rollBackOn(nil, calls...) }

// rollBackOn is like rollBack. If e is not nil, it is the new engine, and gets no action.
func (s *rewindSaga) rollBackOn(e *flow.Engine, calls ...call) {
	s.t.Helper()
	if e == nil {
		s.deploy(calls...)
	} else {
		s.e = e
		s.w = registerProcedure(e, "w", inOrder(calls...))
	}
	s.signal("nudge")
	require.NoError(s.t, s.operator.DiscardSignals(s.ctx(), "r", "nudge"))
	s.drain(s.e)
}

func (s *rewindSaga) differences() []flow.Difference { return s.describe(s.operator, "r").Differences }

// acceptExactly requires that the run has the given differences, accepts them, and executes the run.
func (s *rewindSaga) acceptExactly(want ...flow.Difference) {
	s.t.Helper()
	require.Equal(s.t, want, s.differences(), s.describe(s.operator, "r").Summary.Outcome)
	require.NoError(s.t, s.operator.AcceptDifferences(s.ctx(), "r", want))
	s.drain(s.e)
}

func TestAcceptedDifferencesLetARunContinue(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		type newer struct{ Cents, Tax, Tip int }
		type older struct{ Cents int }
		s.begin(returning(s, "price", newer{1, 2, 3}), s.step("fraud"), s.step("mail"), s.step("log"), awaitParcel)
		s.rollBack(returning(s, "price", older{}), s.step("log"), awaitParcel)
		s.requireBlocked("\n"+causes.AcceptAdvice, "price", "fraud", "mail", "log")
		want := append(missed("step fraud", "step mail"),
			flow.Difference{Call: "step price", Member: "Tax"}, flow.Difference{Call: "step price", Member: "Tip"})

		s.acceptExactly(want...)

		s.requireOutcome("WAITING", "price", "fraud", "mail", "log")
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		require.Empty(t, s.differences())
		require.Equal(t, want, s.describe(s.e, "r").AcceptedDifferences)

		s.rollBack(returning(s, "price", older{}), awaitParcel)
		s.acceptExactly(missed("step log")...)
		s.signal("shipped")
		s.requireOutcome("DONE", "price", "fraud", "mail", "log")
		require.Len(t, s.describe(s.e, "r").AcceptedDifferences, 5)
		require.NoError(t, s.operator.AcceptDifferences(s.ctx(), "r", want), "a repetition")
		require.ErrorIs(t, s.operator.AcceptDifferences(s.ctx(), "r", missed("step other")), flow.ErrFinished)
	})
}

func TestAcceptRefusesAnythingButTheCurrentDifferences(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), s.step("b"), awaitParcel)
		s.requireRefusal(s.operator.AcceptDifferences(s.ctx(), "r", missed("step b")), "not blocked by exactly")
		s.rollBack(s.step("a"), awaitParcel)
		seen := s.differences()
		s.rollBack(awaitParcel)
		s.requireUnchangedBy(func() {
			s.requireRefusal(s.operator.AcceptDifferences(s.ctx(), "r", seen), "not blocked by exactly")
			s.requireRefusal(s.operator.AcceptDifferences(s.ctx(), "r", missed("step a", "step b", "step c")), "not blocked by exactly")
			require.ErrorIs(t, s.operator.AcceptDifferences(s.ctx(), "r", nil), mongostore.ErrInvalid)
			require.ErrorIs(t, s.operator.AcceptDifferences(s.ctx(), "", seen), mongostore.ErrInvalid)
			require.ErrorIs(t, s.operator.AcceptDifferences(s.ctx(), "other", seen), mongostore.ErrNotFound)
		})
	})
}

func TestAcceptedActionIsUndoneOnlyIfTheRunFails(t *testing.T) {
	type ending struct {
		last    call
		cancels bool
		status  string
		effects []string
	}
	refunded := []string{"charge book", "charge wrap", "refund wrap", "refund book"}
	rewindVariants(t, map[string]ending{
		"success":      {inOrder(), false, "DONE", refunded[:2]},
		"failure":      {rejectOrder, false, "FAILED", refunded},
		"cancellation": {inOrder(), true, "CANCELLED", refunded},
	}, func(_ *testing.T, s *rewindSaga, tc ending) {
		s.begin(s.charge("book"), s.charge("wrap"), awaitParcel)
		s.rollBack(s.charge("book"), awaitParcel, tc.last)
		if tc.cancels {
			s.cancel()
		} else {
			s.signal("shipped")
		}
		s.requireOutcome("RETRYING", refunded[:2]...)
		s.acceptExactly(missed("action wrap", "step wrap")...)
		s.requireOutcome(tc.status, tc.effects...)
	})
}

func TestAcceptedActionThatIsNotRegisteredStopsAFailingRun(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.charge("wrap"), awaitParcel)
		s.rollBackOn(s.newEngine(), awaitParcel, rejectOrder)
		s.acceptExactly(missed("action wrap", "step wrap")...)
		s.requireOutcome("WAITING", "charge wrap")

		s.signal("shipped")
		s.requireBlocked(`undo the action by hand, pause the run, and resolve "undo wrap"`, "charge wrap")
		s.advance(time.Hour)
		s.requireBlocked("is not registered in this engine", "charge wrap")
		require.Empty(s.t, s.differences())

		s.resolve("undo wrap", nil, nil)
		s.proceed()
		s.requireOutcome("FAILED", "charge wrap")
	})
}

func TestAcceptedActionWithoutAnOutcomeIsNotKept(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.loseReplies("charge wrap")
		s.begin(s.charge("wrap"))
		s.deploy(s.step("mail"))
		s.advance(time.Minute)
		s.acceptExactly(missed("action wrap", "step wrap")...)
		s.requireBlocked("succeeded without reaching the open actions", "charge wrap", "mail")
	})
}

func TestAcceptanceEndsWithItsPeriod(t *testing.T) {
	rewindVariants(t, map[string]bool{"ContinueAsNew": false, "Rewind": true}, func(t *testing.T, s *rewindSaga, rewinds bool) {
		s.begin(s.charge("wrap"), s.step("b"), awaitParcel)
		s.rollBack(s.step("b"), awaitParcel, continueAsNew)
		s.acceptExactly(missed("action wrap", "step wrap")...)
		if rewinds {
			s.rewind("step b")
			s.proceed()
			require.Equal(t, missed("action wrap", "step wrap"), s.differences())
		} else {
			s.signal("shipped")
			s.requireOutcome("WAITING", "charge wrap", "b", "b")
		}
		require.Empty(t, s.describe(s.e, "r").AcceptedDifferences)
	})
}

func TestAcceptedVersionAndARollForward(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		newer := versioned(1, s.step("fraud"), awaitParcel)
		s.begin(newer)
		s.rollBack(awaitParcel)
		s.requireBlocked("the run has version 1", "fraud")
		s.acceptExactly(missed("step fraud", "version")...)
		s.requireOutcome("WAITING", "fraud")

		s.deploy(newer)
		s.signal("shipped")
		s.requireOutcome("DONE", "fraud")
	})
}

func TestValueBehindANewCallIsStillChecked(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(returning(s, "price", struct{ Cents, Tax int }{1, 2}), awaitParcel)
		s.rollBack(s.step("check"), returning(s, "price", struct{ Cents int }{}), awaitParcel)
		s.acceptExactly(missed("signal shipped#1", "step price")...)
		s.acceptExactly(flow.Difference{Call: "step price", Member: "Tax"})
		s.requireOutcome("WAITING", "price", "check")
	})
}

func TestDifferenceBeforeAnotherBugCannotBeAccepted(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(returning(s, "price", struct{ Cents, Tax int }{1, 2}), s.chargeAs("pay", "book"), awaitParcel)
		s.rollBack(returning(s, "price", struct{ Cents int }{}), s.chargeAs("pay", "pen"), awaitParcel)
		s.requireBlocked("another error follows: workflow \"w\" passes another input", "price", "charge book")
		require.Empty(t, s.differences())
		require.NotContains(t, s.describe(s.e, "r").Summary.Outcome, causes.AcceptAdvice)
	})
}

func TestAcceptedSourceOfASelect(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(selectsSignals("a", "b", "c"))
		s.rollBack(selectsSignals("a"))
		require.Len(t, s.differences(), 2)
		s.acceptExactly(s.differences()...)
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		s.signal("a")
		s.requireOutcome("DONE")
	})
}

func TestAcceptedChildMayFinishOrIsCancelledWithItsParent(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		e := s.newEngine()
		child := registerProcedure(e, "child", waitFor("go"))
		s.beginOn(e, startsChild(child, "early"), awaitsChild(child, "late", sleepFor("a", 0)))
		e = s.newEngine()
		registerProcedure(e, "child", waitFor("go"))
		s.deployOn(e, sleepFor("a", 0), awaitParcel)
		s.signal("shipped")
		require.NoError(t, e.Signal(s.ctx(), "early", "go", 0, ""))
		s.pause("early")
		require.NoError(t, s.operator.DiscardSignals(s.ctx(), "r", "shipped"))
		s.drain(e)
		s.acceptExactly(missed("Child.Wait", "start early", "start late")...)

		_, err := e.Store().Resume(s.ctx(), "early")
		require.NoError(t, err)
		s.drain(e)
		s.requireStatus(e, "early", "DONE")
		s.signal("shipped")
		s.requireOutcome("DONE")
		s.requireStatus(e, "late", "CANCELLED")
	})
}

func TestLostMembersOfTheInputAndOfAnUndoAreAccepted(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		type newer struct{ Cents, Tax int }
		type older struct{ Cents int }
		s.e = s.newEngine()
		start(s.fixture, registerUndoing[newer](s, errReplyLost), "r", newer{1, 2})
		s.drain(s.e)
		s.e = s.newEngine()
		registerUndoing[older](s, nil)
		s.advance(time.Minute)
		s.acceptExactly(flow.Difference{Call: "action pay", Member: "Tax"}, flow.Difference{Call: "step pay", Member: "Tax"})
		s.requireStatus(s.e, "r", "FAILED")

		newerEngine := s.newEngine()
		start(s.fixture, flow.Register(newerEngine, "w", func(*flow.Context, newer) (int, error) { return 0, nil }), "new", newer{1, 2})
		s.drain(s.e)
		want := []flow.Difference{{Call: "input", Member: "Tax"}}
		require.Equal(t, want, s.describe(s.e, "new").Differences)
		require.NoError(t, s.operator.AcceptDifferences(s.ctx(), "new", want))
		s.drain(s.e)
		s.requireStatus(s.e, "new", "FAILED")
	})
}

// registerUndoing registers a workflow that fails after an action, whose undo returns undoErr.
func registerUndoing[T any](s *rewindSaga, undoErr error) *flow.Workflow[T, int] {
	pay := flow.RegisterAction(s.e, "pay",
		func(_ context.Context, in T) (T, error) { return in, nil }, func(context.Context, T, T) error { return undoErr })
	return flow.Register(s.e, "w", func(c *flow.Context, in T) (int, error) {
		_, err := pay.Do(c, "pay", in)
		s.expectNoError(err)
		return 0, errOrderRejected
	})
}

// freezeAtTheWrite calls change in a process that stops at its commit, before or after the server has applied it. For the run, that is a
// crash. thaw lets the process go on, and returns its result.
func (s *rewindSaga) freezeAtTheWrite(isApplied bool, change func(context.Context, *flow.Engine) error) (thaw func() error) {
	s.t.Helper()
	e, server := engineBehindProxy(s.fixture, flow.Options{})
	frozen := make(chan struct{})
	thawed := make(chan struct{})
	var hasFrozen atomic.Bool
	hook := func(m *mongotest.Message) mongotest.Action {
		if commandTarget(m.Request) != "update flow_executions" || hasFrozen.Swap(true) {
			return mongotest.Pass
		}
		close(frozen)
		return mongotest.Hold(thawed)
	}
	if isApplied {
		server.OnReply(hook)
	} else {
		server.OnRequest(hook)
	}
	ctx := s.ctx()
	result := make(chan error, 1)
	go func() { result <- change(ctx, e) }()
	mongotest.Receive(s.t, frozen)
	return func() error {
		close(thawed)
		return mongotest.Receive(s.t, result)
	}
}

var crashPoints = map[string]bool{"before the write": false, "after the write": true}

func TestAcceptIsRepeatedAfterACrash(t *testing.T) {
	rewindVariants(t, crashPoints, func(t *testing.T, s *rewindSaga, isApplied bool) {
		s.begin(s.step("a"), awaitParcel)
		s.rollBack(awaitParcel, s.step("b"))
		s.signal("shipped")
		accept := func(ctx context.Context, e *flow.Engine) error {
			return e.AcceptDifferences(ctx, "r", missed("step a"))
		}
		thaw := s.freezeAtTheWrite(isApplied, accept)
		s.drain(s.e)
		s.requireStatus(s.e, "r", map[bool]string{false: "RETRYING", true: "DONE"}[isApplied])

		require.NoError(t, accept(s.ctx(), s.operator))
		require.NoError(t, thaw())
		s.drain(s.e)
		s.requireOutcome("DONE", "a", "b")
	})
}

// interleaveOperator makes the operator call other once, between reading the run and writing it.
func (s *rewindSaga) interleaveOperator(other func()) {
	s.t.Helper()
	e, server := engineBehindProxy(s.fixture, flow.Options{})
	s.operator = e
	var hasCalled atomic.Bool
	server.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if commandTarget(m.Request) == "update flow_executions" && !hasCalled.Swap(true) {
			other()
		}
		return mongotest.Pass
	})
	s.t.Cleanup(func() { require.True(s.t, hasCalled.Load()) })
}

func TestTwoOperatorsAcceptAtOnce(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), awaitParcel)
		s.rollBack(awaitParcel, s.step("b"))
		s.signal("shipped")
		s.interleaveOperator(func() { s.expectNoError(s.e.AcceptDifferences(s.ctx(), "r", missed("step a"))) })
		s.acceptExactly(missed("step a")...)
		s.requireOutcome("DONE", "a", "b")
		require.Equal(t, missed("step a"), s.describe(s.e, "r").AcceptedDifferences)
	})
}

func TestAcceptDuringAnActivationIsNotLost(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		var mustAccept atomic.Bool
		s.begin(s.step("a"), awaitParcel)
		s.rollBack(func(*flow.Context) error {
			if mustAccept.Swap(false) {
				s.expectNoError(s.operator.AcceptDifferences(s.ctx(), "r", missed("step a")))
			}
			return nil
		}, awaitParcel)
		mustAccept.Store(true)
		s.advance(time.Minute)
		s.requireOutcome("WAITING", "a")
	})
}

func TestAcceptAndSupplyRejectATransaction(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		require.NoError(t, inUserTransaction(f, func(ctx context.Context) error {
			requireInvalidField(t, e.AcceptDifferences(ctx, "r", missed("step a")), "ctx")
			requireInvalidField(t, e.SupplySignal(ctx, "r", "shipped", 7, ""), "ctx")
			return nil
		}))
	})
}
