package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// withLimitedSaga is like withSaga, with engines that declare the limit "l".
func withLimitedSaga(t *testing.T, test func(t *testing.T, s *saga)) {
	t.Helper()
	withLimits(t, func(t *testing.T, f *fixture) {
		s := newSaga(f)
		s.opts.Limits = concurrencyOf(10).Limits
		test(t, s)
	})
}

func (s *saga) chargeWith(item string, opts ...flow.StepOptions) call {
	return func(c *flow.Context) error {
		_, err := s.action.Load().Do(c, item, item, opts...)
		return err
	}
}

// holdBack lets the key of the limit "l" start nothing until release is called.
func (s *saga) holdBack(key string) (release func()) {
	require.NoError(s.t, s.e.SetQuota(s.ctx(), "l", key, &flow.Quota{Concurrency: -1}))
	return func() {
		require.NoError(s.t, s.e.SetQuota(s.ctx(), "l", key, nil))
		s.drain(s.e)
	}
}

func TestUndoTakesTheTicketOfItsCallWithoutReachingIt(t *testing.T) {
	withLimitedSaga(t, func(t *testing.T, s *saga) {
		s.opts.Step.Ticket = inLimit("default").Ticket
		s.begin(s.chargeWith("a", inLimit("acme")), s.charge("b"), awaitParcel)
		releaseDefault := s.holdBack("default")
		releaseTenant := s.holdBack("acme")
		s.cancel()
		requireWaitsFor(s.fixture, s.e, "r", "limit l default")

		s.e = s.newEngine()
		s.registerAction(s.e) // but not the workflow
		releaseDefault()

		requireWaitsFor(s.fixture, s.e, "r", "limit l acme")
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		releaseTenant()
		s.requireOutcome("CANCELLED", "charge a", "charge b", "refund b", "refund a")
	})
}

func TestActionThatHasBegunKeepsItsTicket(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimitedSaga(t, func(t *testing.T, s *saga) {
		s.loseReplies("charge a")
		s.begin(s.chargeWith("a", inLimit("acme")))
		s.replies.Clear()
		release := s.holdBack("acme")

		s.deploy(s.chargeWith("a", inLimit("other")))
		s.advance(time.Minute)

		requireWaitsFor(s.fixture, s.e, "r", "limit l acme")
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		release()
		s.requireOutcome("DONE", "charge a")
	})
}

func TestCancelEndsTheWaitOfAnActionForItsFirstSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimitedSaga(t, func(_ *testing.T, s *saga) {
		s.deploy(s.chargeWith("a", inLimit("acme")))
		s.holdBack("acme")
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		requireWaitsFor(s.fixture, s.e, "r", "limit l acme")

		s.cancel()

		s.requireOutcome("CANCELLED")
	})
}

func TestRewindKeepsTheTicketOfAnAction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimitedSaga(t, func(t *testing.T, s *saga) {
		s.begin(s.chargeWith("a", inLimit("acme")), s.step("pack"), awaitParcel)
		_, err := s.e.Store().Pause(s.ctx(), "r")
		require.NoError(t, err)
		require.NoError(t, s.e.Rewind(s.ctx(), "r", "step pack"))
		_, err = s.e.Store().Resume(s.ctx(), "r")
		require.NoError(t, err)
		s.holdBack("acme")

		s.cancel()

		requireWaitsFor(s.fixture, s.e, "r", "limit l acme")
	})
}

func TestRemovedLimitOfAnOpenActionBlocksTheRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimitedSaga(t, func(t *testing.T, s *saga) {
		s.begin(s.chargeWith("a", inLimit("acme")), awaitParcel)
		declared := s.opts.Limits
		s.opts.Limits = nil
		s.deploy(s.charge("a"), awaitParcel)

		require.ErrorIs(t, s.e.CheckReplay(s.ctx(), "r"), mongostore.ErrConflict)
		s.cancel()
		s.requireBlocked(`the open "action a" has a ticket for the limit "l"`, "charge a")

		s.opts.Limits = declared
		s.deploy(s.charge("a"), awaitParcel)
		s.advance(time.Minute)
		s.requireOutcome("CANCELLED", "charge a", "refund a")
	})
}

func TestTimeoutAndBackoffOfACallDoNotReachTheUndo(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		var timeouts []time.Duration
		serve := func(ctx context.Context, request string) error {
			deadline, _ := ctx.Deadline()
			timeouts = append(timeouts, time.Until(deadline).Round(time.Hour))
			return s.serve(ctx, request)
		}
		s.e = s.newEngine()
		s.action.Store(flow.RegisterAction(s.e, "charge",
			func(ctx context.Context, _ string) (string, error) { return "", serve(ctx, "charge") },
			func(ctx context.Context, _, _ string) error { return serve(ctx, "refund") },
			flow.StepOptions{Timeout: 2 * time.Hour}))
		own := flow.StepOptions{Timeout: 5 * time.Hour, Backoff: constantBackoff(time.Hour)}
		start(s.fixture, registerProcedure(s.e, "w", inOrder(s.chargeWith("a", own), rejectOrder)), "r", 0)
		s.loseReplies("charge")
		s.loseReplies("refund")
		s.drain(s.e)
		require.WithinDuration(t, s.clock.Now().Add(time.Hour), s.describe(s.e, "r").Pending[0].Until, 0)

		s.replies.Delete("charge")
		s.advance(time.Hour)

		require.WithinDuration(t, s.clock.Now().Add(time.Minute), s.describe(s.e, "r").Pending[0].Until, 0)
		require.Equal(t, []time.Duration{5 * time.Hour, 5 * time.Hour, 2 * time.Hour}, timeouts)
	})
}

func TestInvalidOptionsOfAnActionBlockTheRunBeforeItBegins(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for name, c := range map[string]struct {
		opts []flow.StepOptions
		want string
	}{
		"MaxAttempts":         {[]flow.StepOptions{{MaxAttempts: 1}}, "must not set MaxAttempts"},
		"IgnoreCancel":        {[]flow.StepOptions{{IgnoreCancel: true}}, "must not set MaxAttempts"},
		"Interruptible":       {[]flow.StepOptions{{Interruptible: true}}, "must not set MaxAttempts"},
		"MayRepeatAfterCrash": {[]flow.StepOptions{{MayRepeatAfterCrash: true}}, "must not set MaxAttempts"},
		"TwoValues":           {[]flow.StepOptions{{}, {}}, "opts"},
		"UnknownLimit":        {[]flow.StepOptions{inLimit("acme")}, "StepOptions.Ticket.Limit"},
		"OnlyAKey":            {[]flow.StepOptions{{Ticket: flow.Ticket{Key: "acme"}}}, "StepOptions.Ticket.Limit"},
	} {
		t.Run(name, func(t *testing.T) {
			withSaga(t, func(_ *testing.T, s *saga) {
				s.begin(s.chargeWith("a", c.opts...))
				s.requireBlocked(c.want)
				s.requireActions()
			})
		})
	}
}
