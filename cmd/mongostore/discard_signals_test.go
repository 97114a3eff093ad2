package main

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// newGuardedShipments returns a strict shop, and a guarded workflow that charges and then returns the number in the signal "shipped".
func newGuardedShipments(t *testing.T) (*bankShop, *flow.Workflow[string, any]) {
	t.Helper()
	s := newFixture(t, mongotest.Standalone(t)).withBankShop(t, new(fakeBank), flow.Options{Strict: true})
	s.now = s.clock.Now
	return s, flow.Register(s.orders, "shipment", func(c *flow.Context, wait string) (any, error) {
		c.GuardSignals()
		_, err := s.charge.Do(c, "charge", c.RunID())
		if err == nil && wait == "Select" {
			_, err = flow.Select(c, "news", shippingTimeout, flow.OnSignal[int]("shipped"))
		}
		if err != nil {
			return nil, err
		}
		return flow.WaitForSignal[int](c, "shipped", shippingTimeout)
	})
}

func TestDiscardedSignalLetsAHeldWaitTimeOut(t *testing.T) {
	t.Parallel()
	s, w := newGuardedShipments(t)
	s.startWait(t, w, "o", "WaitForSignal")
	require.NoError(t, s.orders.Signal(t.Context(), "o", "shippd", 7, ""))
	s.clock.Advance(shippingTimeout)
	s.runFor(t, 0)
	shown := s.requireRun(t, "show -flow o", exitOK, "blocked by an unread signal", "1 unread signal\nshippd  1 signal\n")
	require.NotContains(t, shown.out, "until a deploy")
	require.Contains(t, shown.out, " ago, at "+formatTime(s.clock.Now()), "backdate needs a time before the deadline")

	s.requireRun(t, "discard-signals o shippd", exitDryRun,
		"would lose 1 unread signal shippd", "times out or is cancelled", "undo its actions")
	s.requireRun(t, "discard-signals o shippd -yes", exitOK, "discard-signals: 1 of 1 run\n")
	s.catchUp(t)

	_, err := w.Handle("o").Result(t.Context())
	require.ErrorContains(t, err, flow.ErrTimeout.Error())
	s.bank.onlyKeyOf(t, "refund o")
	shown = s.requireRun(t, "show -flow o", exitOK, "latest discarded signals\nshippd  dropped\n")
	require.NotContains(t, shown.out, "decode")
}

func TestDiscardSignalsDropsOnlyTheNamedSignals(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "a", "b", "c")
	for _, signal := range []string{"a typo", "a other" + unprintable, "a typo", "b typo"} {
		id, name, _ := strings.Cut(signal, " ")
		require.NoError(t, s.engine.Signal(t.Context(), id, name, nil, ""))
	}
	shown := s.requireRun(t, "show -flow a", exitOK, "3 unread signals\ntypo  2 signals\n", "  1 signal\n")
	require.NotContains(t, shown.out, unprintable)

	s.stdin = "a\nb\nc\n"
	before := s.databaseAsText(t)
	s.requireRun(t, "discard-signals - typo -json", exitDryRun, "2 runs in database", "would lose 3 unread signals typo",
		`{"action":"discard-signals","found":2,"done":0}`)
	require.Equal(t, before, s.databaseAsText(t))
	s.requireRun(t, "discard-signals - typo -json -yes", exitProblemFound, "run c has no unread signal typo", `"found":2,"done":2`)
	require.Equal(t, 1, s.describe(t, "a").UnreadSignals)
	require.Zero(t, s.describe(t, "b").UnreadSignals)
	s.requireRun(t, "discard-signals a other"+unprintable+" -yes", exitOK, "1 of 1 run")
}

func TestDiscardSignalsRefusesANameWithoutUnreadSignals(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "r", "fail")
	s.requireRefusal(t, "discard-signals r typo", exitProblemFound, "run r has no unread signal typo", "it has none with another name either")
	for _, name := range []string{"approvl", "two words"} {
		require.NoError(t, s.engine.Signal(t.Context(), "r", name, nil, ""))
	}
	s.leaveRequestUnanswered(t, "r", "quote")
	before := s.databaseAsText(t)
	s.requireRefusal(t, "discard-signals r typo", exitProblemFound, "its unread signals are approvl, 'two words'\n")
	s.requireRefusal(t, "discard-signals r quote", exitProblemFound, "has no unread signal quote", "a request cannot be discarded")
	s.requireRefusal(t, "discard-signals fail typo", exitProblemFound, "has finished as FAILED")
	s.requireRefusal(t, "discard-signals absent typo", exitNotFound, "not found")
	s.requireRefusal(t, "discard-signals r", exitUsage, "RUN NAME")
	s.requireRefusal(t, "discard-signals r \xff", exitUsage, "NAME must be 1 to 1024 bytes")
	s.requireRefusal(t, "discard-signals r approvl -outbox", exitUsage, "cannot be used with -outbox")
	require.Equal(t, before, s.databaseAsText(t))
}

// leaveRequestUnanswered stores a request, and stops waiting for its reply.
func (s *flowFixture) leaveRequestUnanswered(t *testing.T, id, name string) {
	t.Helper()
	unread := s.describe(t, id).UnreadSignals
	ctx, cancel := context.WithCancel(t.Context())
	asked := make(chan error)
	go func() { asked <- s.engine.Ask(ctx, id, name, nil, "k", new(any)) }()
	require.Eventually(t, func() bool { return s.describe(t, id).UnreadSignals > unread }, mongotest.Timeout, time.Millisecond)
	cancel()
	require.ErrorIs(t, <-asked, context.Canceled)
}

// A run's snapshot keeps a signal that the run has read until the next commit.
func TestSignalThatAnExecutingRunHasReadIsNotUnread(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	var discarded, shown runResult
	s.startWorkflow(t, "r", func(c *flow.Context) error {
		_, _ = flow.WaitForSignal[any](c, "go", 0)
		return flow.Do(c, "work", func(context.Context) error {
			discarded = s.run(t, "discard-signals", "r", "go", "-yes")
			shown = s.run(t, "show", "-flow", "r")
			return nil
		})
	})
	for _, name := range []string{"go", "other"} {
		require.NoError(t, s.engine.Signal(t.Context(), "r", name, nil, ""))
	}
	s.drain(t)
	require.Equal(t, exitProblemFound, discarded.code, discarded.err)
	require.Contains(t, shown.out, "1 unread signal\nother  1 signal\n")
}
