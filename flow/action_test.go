package flow_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// saga is a fake payment service, and the successive deploys of the workflow "w" that calls it for the run "r".
type saga struct {
	*fixture
	e      *flow.Engine // of the latest deploy
	w      intWorkflow
	opts   flow.Options
	action atomic.Pointer[flow.Action[string, string]]
	log    mongotest.LogBuffer

	effects     stepJournal // each idempotency key once, and the steps that a test adds
	requests    stepJournal
	appliedKeys sync.Map
	replies     sync.Map // by request, a func() error that runs after the effect; also the marks of decline
}

var (
	errOrderRejected = errors.New("rejected")
	errReplyLost     = errors.New("the reply was lost")
)

func withSaga(t *testing.T, test func(t *testing.T, s *saga)) {
	t.Helper()
	withTransactions(t, func(t *testing.T, f *fixture) { test(t, newSaga(f)) })
}

func newSaga(f *fixture) *saga {
	return &saga{fixture: f, opts: flow.Options{Step: flow.StepOptions{Backoff: constantBackoff(time.Minute)}}}
}

// serve applies a request once for each idempotency key.
func (s *saga) serve(ctx context.Context, request string) error {
	s.requests.add(request)
	if _, isDeclined := s.replies.Load("declined " + request); isDeclined {
		return mongostore.Permanent(errOrderRejected)
	}
	if _, isDuplicate := s.appliedKeys.LoadOrStore(flow.IdempotencyKey(ctx), true); !isDuplicate {
		s.effects.add(request)
	}
	if reply, ok := s.replies.Load(request); ok {
		return reply.(func() error)()
	}
	return nil
}

func (s *saga) decline(request string) { s.replies.Store("declined "+request, true) }

func (s *saga) loseReplies(request string) {
	s.replies.Store(request, func() error { return errReplyLost })
}

func (s *saga) registerAction(e *flow.Engine) {
	s.action.Store(flow.RegisterAction(e, "charge", func(ctx context.Context, item string) (string, error) {
		return "receipt for " + item, s.serve(ctx, "charge "+item)
	}, func(ctx context.Context, item, receipt string) error {
		assert.Equal(s.t, "receipt for "+item, receipt)
		return s.serve(ctx, "refund "+item)
	}))
}

func (s *saga) newEngine() *flow.Engine {
	return s.engineOn(s.client, mongostore.Config{Clock: s.clock, Logger: slog.New(slog.NewTextHandler(&s.log, nil))}, s.opts)
}

func (s *saga) deploy(calls ...call) { s.deployOn(s.newEngine(), calls...) }

func (s *saga) deployOn(e *flow.Engine, calls ...call) {
	s.registerAction(e)
	s.e, s.w = e, registerProcedure(e, "w", inOrder(calls...))
}

// begin deploys the calls, and executes the run until it waits or ends.
func (s *saga) begin(calls ...call) {
	s.deploy(calls...)
	start(s.fixture, s.w, "r", 0)
	s.drain(s.e)
}

// beginAndFreezeIn is like begin, but the process freezes after the effect of the request, and its lease expires.
func (s *saga) beginAndFreezeIn(request string, calls ...call) *freezingProcess {
	p := newFreezingProcess(s.fixture)
	s.replies.Store(request, func() error { p.freeze(); return nil })
	s.deployOn(p.Engine, calls...)
	start(s.fixture, s.w, "r", 0)
	require.True(s.t, p.drainUntilFrozen(1))
	s.replies.Clear()
	return p
}

// advance moves the clock, and then executes the runs that are due.
func (s *saga) advance(d time.Duration) {
	s.clock.Advance(d)
	s.drain(s.e)
}

func (s *saga) cancel() {
	s.t.Helper()
	require.NoError(s.t, s.e.Cancel(s.ctx(), "r"))
	s.drain(s.e)
}

func (s *saga) signal(name string) {
	s.t.Helper()
	require.NoError(s.t, s.e.Signal(s.ctx(), "r", name, 0, ""))
	s.drain(s.e)
}

func (s *saga) charge(item string) call { return s.chargeAs(item, item) }

func (s *saga) chargeAs(step, item string) call {
	return func(c *flow.Context) error { _, err := s.action.Load().Do(c, step, item); return err }
}

func (s *saga) step(name string) call { return s.effects.step(name) }

// payment is a step with IgnoreCancel.
func (s *saga) payment(name string) call {
	return func(c *flow.Context) error {
		return flow.Do(c, name, func(ctx context.Context) error { return s.serve(ctx, name) }, flow.StepOptions{IgnoreCancel: true})
	}
}

func keepActions(c *flow.Context) error { flow.Keep(c); return nil }

func rejectOrder(*flow.Context) error { return errOrderRejected }

func continueAsNew(*flow.Context) error { return flow.ContinueAsNew(0) }

const parcelTimeout = 48 * time.Hour

func awaitParcel(c *flow.Context) error {
	_, err := flow.WaitForSignal[int](c, "shipped", parcelTimeout)
	return err
}

func (s *saga) requireOutcome(status string, effects ...string) {
	s.t.Helper()
	s.requireStatus(s.e, "r", status)
	require.Equal(s.t, effects, s.effects.all())
}

func (s *saga) requireBlocked(cause string, effects ...string) {
	s.t.Helper()
	s.requireOutcome("RETRYING", effects...)
	summary := s.describe(s.e, "r").Summary
	require.Equal(s.t, "blocked", summary.ActivePath)
	require.Contains(s.t, summary.Outcome, cause)
}

// requireActions compares "<step> <state>" for each action.
func (s *saga) requireActions(want ...string) {
	s.t.Helper()
	var got []string
	for _, action := range s.describe(s.e, "r").Actions {
		got = append(got, action.Step+" "+action.State)
	}
	require.Equal(s.t, want, got)
}

func TestActionsAreUndoneInReverseOrderAcrossBranches(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		items := func(c *flow.Context) error {
			_, err := flow.Map(c, "items", []string{"d", "e"}, 1, func(c *flow.Context, _ int, item string) (int, error) {
				return 0, s.charge(item)(c)
			})
			return err
		}
		s.decline("charge e")
		s.begin(s.charge("z"), inParallel(inOrder(waitFor("go"), s.charge("a")), s.charge("b")), items)
		s.requireActions("z open", "b open")

		s.signal("go")

		s.requireOutcome("FAILED", "charge z", "charge b", "charge a", "charge d", "refund d", "refund a", "refund b", "refund z")
		s.requireActions("z undone", "b undone", "a undone", "d undone", "e failed")
		require.ErrorIs(t, s.e.Resume(s.ctx(), "r"), flow.ErrFinished)
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
	})
}

func TestActionIsFinishedDespiteCancelAndDefaults(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.opts.Step.MaxAttempts, s.opts.Step.Interruptible, s.opts.Step.MayRepeatAfterCrash = 1, true, true
		s.opts.Interceptor = func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
			return mongostore.Permanent(next(ctx))
		}
		s.loseReplies("charge a")
		s.begin(s.charge("a"), awaitParcel)
		s.cancel()
		s.advance(time.Minute)
		s.requireOutcome("RETRYING", "charge a")

		s.replies.Clear()
		s.advance(time.Minute)

		s.requireOutcome("CANCELLED", "charge a", "refund a")
		require.Equal(t, []string{"charge a", "charge a", "charge a", "refund a"}, s.requests.all())
	})
}

func TestActionIsNeverPipelined(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.opts.Step.MayRepeatAfterCrash = true
		var stored int
		s.begin(s.step("quote"), s.charge("a"), func(c *flow.Context) error {
			return flow.Do(c, "count", func(context.Context) error { stored = len(s.checkpoints(s.e, "r")); return nil })
		})
		require.Equal(t, 3, stored)
	})
}

func TestRunResultThatCannotBeStoredUndoesNothing(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.deploy()
		start(s.fixture, flow.Register(s.e, "NaN", func(c *flow.Context, _ int) (float64, error) { return math.NaN(), s.charge("a")(c) }), "r", 0)
		s.drain(s.e)
		s.requireBlocked("result", "charge a")
	})
}

func TestSuccessThatContradictsAPermanentErrorIsLogged(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.decline("charge a")
		p := s.beginAndFreezeBeforeInsert(2, s.charge("a"))
		s.replies.Clear()
		s.replies.Store("charge a", func() error { p.thaw(); return nil })
		s.begin(s.charge("a"))
		require.Contains(t, s.log.String(), "succeeded despite a Permanent error")
	})
}

func TestDecisionToUndoSurvivesADeploy(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.beginAndFreezeIn("refund b", s.charge("a"), s.charge("b"), rejectOrder)
		s.deploy(s.charge("a"), s.charge("b"), s.step("ship"))
		s.requireActions("a undoing", "b undoing")

		s.drain(s.e)

		s.requireOutcome("FAILED", "charge a", "charge b", "refund b", "refund a")
		require.Equal(t, "rejected", s.describe(s.e, "r").Summary.Outcome)
	})
}

func TestFailingUndoHoldsBackEarlierOnesAndRaisesTheAlarm(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.opts.Retention = time.Hour
		s.decline("refund b")
		s.deploy(s.charge("a"), s.charge("b"), rejectOrder)
		run, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: time.Hour})
		require.NoError(t, err)
		s.drain(s.e)
		s.advance(72 * time.Hour)
		s.cancel()
		s.requireOutcome("RETRYING", "charge a", "charge b")
		failing, err := s.e.Stats(s.ctx())
		require.NoError(t, err)
		require.EqualValues(t, 1, failing.Failing)
		require.Equal(t, "undo b", s.describe(s.e, "r").Summary.ActivePath)

		s.replies.Clear()
		s.e = s.newEngine()
		s.registerAction(s.e) // but not the workflow
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)

		s.requireOutcome("FAILED", "charge a", "charge b", "refund b", "refund a")
		_, err = run.Result(s.ctx())
		require.NotErrorIs(t, err, flow.ErrTimeout)
	})
}

func TestUndoHasItsOwnIdempotencyKey(t *testing.T) {
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.charge("a"), s.payment("undo a"), rejectOrder)
		s.requireOutcome("FAILED", "charge a", "undo a", "refund a")
	})
}

func TestResumeRetriesADeclinedActionIfNothingWasOpen(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.decline("charge b")
		s.begin(s.charge("a"), keepActions, s.charge("b"), awaitParcel)
		s.requireOutcome("FAILED", "charge a")
		s.replies.Clear()

		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)
		s.requireActions("a kept", "b open")
		s.cancel()

		s.requireOutcome("CANCELLED", "charge a", "charge b", "refund b")
	})
}

func TestTerminateLogsOpenActionsAndABugUndoesNothing(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin(s.charge("a"), keepActions, s.charge("b"), func(*flow.Context) error { panic("bug") })
		s.requireBlocked("panic: bug", "charge a", "charge b")

		require.NoError(t, s.e.Terminate(s.ctx(), "r", ""))
		s.advance(time.Hour)

		s.requireOutcome("FAILED", "charge a", "charge b")
		s.requireActions("a kept", "b open")
		require.Contains(t, s.log.String(), `open actions; check whether they need undoing" run=r steps="\"b\""`)
	})
}

func TestUnfinishedActionStaysOpenAfterResumeAndTerminate(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.decline("charge a")
		s.begin(s.charge("a"))
		s.replies.Clear()
		s.loseReplies("charge a")
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)
		require.NoError(t, s.e.Terminate(s.ctx(), "r", ""))
		s.requireActions("a open")
	})
}

func TestRunStartsOverOnlyAfterItsLastUndo(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.decline("refund a")
		s.begin(s.charge("a"), awaitParcel)
		s.advance(parcelTimeout)
		_, err := s.w.SignalWithStart(s.ctx(), "r", 0, "shipped", 0, "")
		require.NoError(t, err)
		s.advance(time.Minute)
		s.requireOutcome("RETRYING", "charge a")

		s.replies.Clear()
		s.advance(time.Minute)

		s.requireOutcome("DONE", "charge a", "refund a", "charge a")
	})
}

func TestWaitReturnsAfterTheUndosOfAChild(t *testing.T) {
	withSaga(t, func(_ *testing.T, s *saga) {
		var done, waiting intWorkflow
		s.decline("refund waiting")
		s.deploy(s.charge("parent"), func(c *flow.Context) error { return inOrder(awaitsChild(done, "1"), awaitsChild(waiting, "2"))(c) })
		done = registerProcedure(s.e, "done", s.charge("done"))
		waiting = registerProcedure(s.e, "waiting", inOrder(s.charge("waiting"), awaitParcel))
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		s.cancel()
		s.requireOutcome("WAITING", "charge parent", "charge done", "charge waiting")

		s.replies.Clear()
		s.advance(time.Minute)

		s.requireOutcome("CANCELLED", "charge parent", "charge done", "charge waiting", "refund waiting", "refund parent")
	})
}

func TestAttachedChildIsCancelledBeforeTheUndosOfItsParent(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		var child intWorkflow
		s.decline("refund parent")
		s.deploy(s.charge("parent"), func(c *flow.Context) error { return startsChild(child, "child")(c) }, waitFor("go"), rejectOrder)
		child = registerProcedure(s.e, "child", inOrder(s.charge("child"), awaitParcel))
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)

		s.signal("go")

		s.requireOutcome("RETRYING", "charge parent", "charge child", "refund child")
	})
}

func TestActionAndItsUndoWaitForSlots(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(_ *testing.T, f *fixture) {
		s := newSaga(f)
		s.opts = concurrencyOf(1)
		s.opts.Step = inLimit("")
		s.begin(s.charge("a"), waitFor("go"), s.charge("b"))
		setConcurrency(f, s.e, -1)
		s.signal("go")
		s.cancel()
		s.requireOutcome("WAITING", "charge a")
		s.requireActions("a undoing")

		setConcurrency(f, s.e, 1)
		s.drain(s.e)

		s.requireOutcome("CANCELLED", "charge a", "refund a")
	})
}

func TestItemsOfAnActionAndItsUndoAreKept(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		e := streamingEngine(s.fixture, flow.Options{})
		action := flow.RegisterAction(e, "say", func(ctx context.Context, _ int) (int, error) { return 0, flow.Emit(ctx, "done") },
			func(ctx context.Context, _, _ int) error { return flow.Emit(ctx, "undone") })
		start(s.fixture, registerProcedure(e, "w", func(c *flow.Context) error {
			_, err := action.Do(c, "a", 0)
			return errors.Join(err, errOrderRejected)
		}), "r", 0)
		s.drain(e)
		require.Equal(t, []string{"a: done", "undo a: undone"}, keptOfFinished(s.fixture, "r"))
	})
}

func TestMisusedActionsAreRejectedBeforeAnyEffect(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.deploy()
		do, undo := func(context.Context, int) (int, error) { return 0, nil }, func(context.Context, int, int) error { return nil }
		for _, o := range []flow.StepOptions{{MaxAttempts: 1}, {IgnoreCancel: true}, {Interruptible: true}, {MayRepeatAfterCrash: true}} {
			require.Panics(t, func() { flow.RegisterAction(s.e, "x", do, undo, o) })
		}
		require.Panics(t, func() { flow.RegisterAction(s.e, "x", do, nil) })
		require.Panics(t, func() { flow.RegisterAction(s.e, "", do, undo) })
		require.Panics(t, func() { flow.RegisterAction(s.e, "charge", do, undo) })
		foreign := flow.RegisterAction(s.newEngine(), "x", do, undo)
		for cause, misuse := range map[string]call{
			"must not be empty":  s.chargeAs("", "a"),
			"the limit is":       s.chargeAs("a", strings.Repeat("x", 4<<20)),
			"must be registered": func(c *flow.Context) error { _, err := foreign.Do(c, "a", 0); return err },
		} {
			s.clock.Advance(time.Minute)
			s.begin(misuse)
			s.requireBlocked(cause)
			s.requireActions()
		}
	})
}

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

func TestKeepOutlivesItsCall(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.charge("a"), keepActions, awaitParcel)
		s.deploy(s.charge("a"), awaitParcel)
		s.cancel()
		s.requireOutcome("CANCELLED", "charge a")
	})
}

func TestKeepCoversAnActionThatADeployMovesBeforeIt(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.charge("b"), keepActions, s.charge("a"), awaitParcel)
		s.deploy(s.charge("a"), s.charge("b"), keepActions, awaitParcel)
		s.cancel()
		s.requireOutcome("CANCELLED", "charge b", "charge a")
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

// Only an exception of a rewind need not be reached.
func TestSuccessKeepsOnlyTheActionsThatItReached(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(sleepFor("first", 0), s.charge("a"), s.charge("b"), awaitParcel)
		s.rewind("sleep first", "step a", "step b")
		s.e = s.newEngine()
		s.registerAction(s.e)
		w := flow.Register(s.e, "w", func(c *flow.Context, _ int) (int, error) { return 42, s.charge("b")(c) })
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), `open actions "a";`)
		_, err := w.SignalWithStart(s.ctx(), "r", 0, "shipped", 0, "") // a blocked run does not start over
		require.NoError(t, err)
		s.proceed()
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

		s.deploy(s.charge("a"), waitFor("go"), continueAsNew)
		s.signal("go")
		s.requireBlocked("call Keep", "charge a", "charge a")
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
		s.begin(s.charge("a"), rejectOrder)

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

// chargedOrders bring the run to a state in which the service has applied "charge a". They return the call that charges.
var chargedOrders = map[string]func(s *saga, before call) call{
	"waiting": func(s *saga, before call) call {
		s.begin(before, s.charge("a"), awaitParcel)
		return s.charge("a")
	},
	"lost reply": func(s *saga, before call) call {
		s.loseReplies("charge a")
		s.begin(before, s.charge("a"))
		s.replies.Clear()
		return s.charge("a")
	},
	"killed in do": func(s *saga, before call) call {
		s.beginAndFreezeIn("charge a", before, s.charge("a"))
		return s.charge("a")
	},
	"killed in an item": func(s *saga, before call) call {
		items := func(c *flow.Context) error {
			_, err := flow.Map(c, "items", []int{0}, 1, func(c *flow.Context, _, _ int) (int, error) { return 0, s.charge("a")(c) })
			return err
		}
		s.beginAndFreezeIn("charge a", before, items)
		return items
	},
	"killed in undo": func(s *saga, before call) call {
		s.beginAndFreezeIn("refund a", before, s.charge("a"), rejectOrder)
		return s.charge("a")
	},
}

// changesBeforeCharge replace the calls before the charge. They return the new function.
var changesBeforeCharge = map[string]func(before, order call) call{
	"rejecting check": func(before, order call) call {
		return inOrder(new(stepJournal).step("check"), rejectOrder, before, order)
	},
	"early return":  func(call, call) call { return inOrder() },
	"added sleep":   func(before, order call) call { return inOrder(sleepFor("added", time.Hour), before, order) },
	"removed calls": func(_, order call) call { return order },
	"added wait": func(before, order call) call {
		return inOrder(func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "added", time.Hour); return err }, before, order)
	},
}

func TestNoDeployHidesAnAction(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	ends := map[string]func(*saga){"timeout": func(s *saga) { s.advance(parcelTimeout) }, "cancel": (*saga).cancel}
	for state, prepare := range chargedOrders {
		for name, change := range changesBeforeCharge {
			for endName, end := range ends {
				t.Run(state+"/"+name+"/"+endName, func(t *testing.T) {
					withSaga(t, func(t *testing.T, s *saga) {
						before := inOrder(new(stepJournal).step("ask"), sleepFor("approval", 0))
						order := inOrder(prepare(s, before), awaitParcel, keepActions, s.step("email"))

						s.deploy(change(before, order))
						end(s)

						if state != "killed in undo" { // a run that has decided to undo no longer calls its function
							s.requireBlocked("does not reach the stored call", "charge a")
							s.deploy(before, order)
							s.advance(time.Minute)
							s.advance(parcelTimeout)
						}
						require.Equal(t, []string{"charge a", "refund a"}, s.effects.all())
						require.NotZero(t, s.describe(s.e, "r").Summary.FinishedAt)
					})
				})
			}
		}
	}
}

func TestCancelledRunWithAnActionFinishesTheStepInWhichItCrashed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		order := inOrder(s.charge("a"), func(c *flow.Context) error {
			return flow.Do(c, "ship", func(ctx context.Context) error { return s.serve(ctx, "ship") })
		}, keepActions, awaitParcel)
		s.beginAndFreezeIn("ship", order)
		s.deploy(order)
		s.cancel()
		s.requireOutcome("CANCELLED", "charge a", "ship")
	})
}

func TestRemovedApprovalDoesNotLetACancelledRunBeginAnAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.begin(s.step("ask"), waitFor("approved"), s.charge("a"))
		s.deploy(s.step("ask"), s.charge("a"))
		s.cancel()
		s.requireBlocked(missesCall("signal approved#1"), "ask")

		s.deploy(s.step("ask"), ifHasCall("signal approved#1", waitFor("approved")), s.charge("a"))
		s.advance(time.Minute)
		s.requireOutcome("CANCELLED", "ask")
	})
}

func TestCancelBeforeAnyWorkerBeginsNoAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		s.opts.Step.IgnoreCancel = true
		s.deploy(s.charge("a"), awaitParcel)
		start(s.fixture, s.w, "r", 0)
		s.cancel()
		s.requireOutcome("CANCELLED")
		s.requireActions()
	})
}

func TestActionWithoutARecordIsCancelledAfterACrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(_ *testing.T, s *saga) {
		p := s.beginAndFreezeBeforeInsert(1, s.charge("a"))
		s.deploy(s.charge("a"))
		s.cancel()
		p.thaw()
		s.requireOutcome("CANCELLED")
	})
}

func TestCancelledRunMakesItsOwnRefundBeforeItUndoesItsActions(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.charge("a"), s.payment("pay"), s.orRefund(awaitParcel))
		s.cancel()
		s.requireOutcome("CANCELLED", "charge a", "pay", "refund", "refund a")
	})
}

func TestEngineWithoutAnOpenActionDoesNotCallTheFunction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		const cause = `action "charge" of step "a" is not registered`
		s.begin(s.charge("a"), awaitParcel)
		s.e = s.newEngine()
		registerProcedure(s.e, "w", s.payment("called"))
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), cause)
		s.cancel()
		s.requireBlocked(cause, "charge a")
		require.Contains(t, s.describe(s.e, "r").Summary.Outcome, `keep it for these runs: if c.HasCall("action a") { ... }`)

		s.deploy(ifHasCall("action a", s.charge("a")), awaitParcel)
		s.advance(10 * time.Second)

		s.requireOutcome("CANCELLED", "charge a", "refund a")
	})
}

func TestCheckReplayReportsAnInputThatTheUndoCannotDecode(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin(s.charge("a"), awaitParcel)
		e := s.newEngine()
		changed := flow.RegisterAction(e, "charge", func(context.Context, int) (string, error) { return "", nil },
			func(context.Context, int, string) error { return nil })
		registerProcedure(e, "w", inOrder(func(c *flow.Context) error { _, err := changed.Do(c, "a", 1); return err }, awaitParcel))
		require.ErrorContains(t, e.CheckReplay(s.ctx(), "r"), "action a cannot be decoded into int")
	})
}

func TestBegunStepCannotBecomeAnActionNorTheReverse(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, was := range []string{"a step", "an action"} {
		for _, isRetrying := range []bool{false, true} {
			t.Run(fmt.Sprint(was, " ", isRetrying), func(t *testing.T) {
				withSaga(t, func(t *testing.T, s *saga) {
					old, changed := s.payment("charge a"), s.chargeAs("charge a", "a")
					if was == "an action" {
						old, changed = changed, old
					}
					if isRetrying {
						s.loseReplies("charge a")
					}
					s.begin(old, awaitParcel)
					s.deploy(changed, awaitParcel)
					require.ErrorIs(t, s.e.CheckReplay(s.ctx(), "r"), mongostore.ErrConflict)
					s.cancel()
					s.advance(time.Minute)
					s.requireBlocked("has begun as "+was, "charge a")
				})
			})
		}
	}
}

func TestVersionRecognizesARunThatCrashedInItsFirstAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		s.beginAndFreezeIn("charge a", s.charge("a"))
		version := -1
		s.begin(func(c *flow.Context) error { version = flow.Version(c, 1); return nil }, s.charge("a"))
		s.requireOutcome("DONE", "charge a")
		require.Zero(t, version)
	})
}

func TestNothingIsHeldAfterACrashAndADeployThatHidesAllActions(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	var trial *saga
	crashes := 0
	mongostoretest.CrashAfterEachWrite(t, func(tb testing.TB, mc *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		e := storetest.NewEngine(tb, storetest.New(tb, mc, mongostore.Config{Database: db, Clock: clock}), flow.Options{})
		var rollbackAt time.Time
		if trial == nil {
			trial = newSaga(&fixture{t: t})
			tb.Cleanup(func() { trial = nil })
		} else {
			crashes++
			rollbackAt = clock.Now().Add(2 * time.Minute)
		}
		s := trial
		s.registerAction(e)
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			if clock.Now().Before(rollbackAt) {
				return errOrderRejected
			}
			return inOrder(s.charge("a"), s.charge("b"), s.charge("c"), sleepFor("pack", time.Second), rejectOrder)(c)
		})
		return mongostoretest.App{
			Relays: []mongostoretest.Relay{e},
			Steps:  []func(context.Context) error{func(ctx context.Context) error { _, err := w.Start(ctx, "r", 0); return err }},
			Outcome: func(ctx context.Context) (any, error) {
				_, err := w.Handle("r").Result(ctx)
				effects := strings.Join(s.effects.all(), ",")
				held := strings.Count(effects, "charge") - strings.Count(effects, "refund")
				assert.Zero(tb, held, effects)
				return fmt.Sprint(err, held), nil
			},
		}
	})
	t.Logf("%d crashes", crashes)
	require.Greater(t, crashes, 20)
}

func countWriteCommands(rec *mongotest.Commands) (writes int) {
	for _, command := range rec.Commands() {
		name, collection, _ := strings.Cut(commandTarget(command.Body), " ")
		isOfRun := collection == "flow_executions" || collection == "flow_checkpoints"
		if isOfRun && slices.Contains([]string{"insert", "update", "findAndModify", "delete"}, name) {
			writes++
		}
	}
	return writes
}

func TestOrderSagaSendsAtMost13Writes(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, status := range []string{"DONE", "CANCELLED"} {
		t.Run(status, func(t *testing.T) {
			withSaga(t, func(t *testing.T, s *saga) {
				e, rec := engineWithRecorder(s.fixture, flow.Options{LeaseFor: time.Hour})
				*internalsOf(e).TimeSlice = time.Hour
				s.deployOn(e, s.charge("a"), awaitParcel, keepActions, s.step("email"))
				s.drain(e)
				rec.Reset()

				start(s.fixture, s.w, "r", 0)
				if s.drain(e); status == "DONE" {
					s.signal("shipped")
				} else {
					s.cancel()
				}

				s.requireStatus(e, "r", status)
				t.Logf("%d writes", countWriteCommands(rec))
				require.LessOrEqual(t, countWriteCommands(rec), 13)
			})
		})
	}
}

func TestCostOfActionsInAMapIsLinear(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		n := mongotest.EnvInt(t, "MONGOSTORE_TEST_ACTIONS", 1000)
		e, rec := engineWithRecorder(s.fixture, flow.Options{LeaseFor: time.Hour})
		*internalsOf(e).TimeSlice = time.Hour
		s.deployOn(e, func(c *flow.Context) error {
			_, err := flow.Map(c, "items", make([]int, n), 32, func(c *flow.Context, i, _ int) (int, error) { return 0, s.charge(fmt.Sprint(i))(c) })
			return err
		}, rejectOrder)
		start(s.fixture, s.w, "r", 0)

		_, err := e.Drain(t.Context())

		require.NoError(t, err)
		require.Len(t, s.effects.all(), 2*n)
		sent := 0
		for _, command := range rec.Commands() {
			sent += len(command.Body)
		}
		t.Logf("%d actions: %d commands, %d writes, %d bytes sent", n, len(rec.Commands()), countWriteCommands(rec), sent)
		require.LessOrEqual(t, countWriteCommands(rec), 3*n+10)
		require.Less(t, sent, 3000*n)
	})
}

func TestCodecCoversTheValuesOfActions(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		e := engineWithCodec(s.fixture, newSealingCodec(t, 1))
		s.deployOn(e, s.chargeAs("a", "secret 1"), keepActions, s.chargeAs("b", "secret 2"), awaitParcel)
		start(s.fixture, s.w, "r", 0)
		s.drain(e)
		s.cancel()

		s.requireOutcome("CANCELLED", "charge secret 1", "charge secret 2", "refund secret 2")
		require.NotContains(t, rawDatabaseContents(s.fixture), "secret")
		var input string
		require.NoError(t, s.describe(e, "r").Checkpoints[0].Decode(&input))
		require.Equal(t, "secret 1", input)
	})
}

// The documents of this test pin the stored format. Never change them: this stored run must always continue.
func TestStoredRunContinuesToUndo(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		const snapshot = `{"id":"r","definition_id":"w","status":"RETRYING","version":3,"generation":"010000000000000000000000",
			"input":{"json":"0"},"undoing":{"valid_in":"010000000000000000000000","steps":["b","c"],"status":"FAILED","error":"no stock"}}`
		db := s.client.Database(s.db)
		run := bson.M{"_id": "r", "definition_id": "w", "version": 3, "data": snapshot, "timers": bson.M{"wake": 1.0}, "due_at": 1.0}
		_, err := db.Collection("flow_executions").InsertOne(s.ctx(), run)
		require.NoError(t, err)
		for i, cp := range []bson.M{
			{"name": "action a", "kind": "action", "action": "charge", "data": `"a"`},
			{"name": "step a", "kind": "result", "role": "action", "data": `"receipt for a"`},
			{"name": "keep a", "kind": "keep", "data": `["a"]`},
			{"name": "action b", "kind": "action", "action": "charge", "data": `"b"`},
			{"name": "action c", "kind": "action", "action": "charge", "data": `"c"`},
			{"name": "step c", "kind": "result", "role": "action", "data": `"receipt for c"`},
			{"name": "undo c", "kind": "result", "role": "undo"},
		} {
			cp["_id"] = bson.D{{Key: "gen", Value: bson.ObjectID{1}}, {Key: "run", Value: "r"}, {Key: "name", Value: cp["name"]}}
			cp["seq"] = i + 1
			delete(cp, "name")
			_, err := db.Collection("flow_checkpoints").InsertOne(s.ctx(), cp)
			require.NoError(t, err)
		}
		s.deploy()

		s.drain(s.e)

		s.requireOutcome("FAILED", "charge b", "refund b")
		s.requireActions("a kept", "b undone", "c undone")
		_, hasUndoKey := s.appliedKeys.Load("41c5aa5e7d7fdf1660e5849bbeeae763")
		require.True(t, hasUndoKey)
	})
}

func TestActionRecordWithAnotherKindOfNameIsDamage(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("mail"), awaitParcel)
		_, err := s.client.Database(s.db).Collection("flow_checkpoints").UpdateOne(s.ctx(),
			bson.M{"_id.run": "r", "_id.name": "step mail"}, bson.M{"$set": bson.M{"kind": "action", "action": "charge"}})
		require.NoError(t, err)

		require.ErrorIs(t, s.e.CheckReplay(s.ctx(), "r"), mongostore.ErrDamaged)
	})
}
