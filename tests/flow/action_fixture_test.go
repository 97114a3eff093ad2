package flow_test

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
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
