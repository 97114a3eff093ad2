package main

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// newTypedShipments returns a shop, and a workflow that charges and then returns the number in the signal "shipped".
func newTypedShipments(t *testing.T) (*bankShop, *flow.Workflow[string, any]) {
	t.Helper()
	s := newFixture(t, mongotest.Standalone(t)).withBankShop(t, new(fakeBank), flow.Options{})
	s.now = s.clock.Now
	return s, flow.Register(s.orders, "shipment", func(c *flow.Context, wait string) (any, error) {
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
	s, w := newTypedShipments(t)
	s.startWait(t, w, "o", "WaitForSignal")
	require.NoError(t, s.orders.Signal(t.Context(), "o", "shippd", 7, ""))
	s.clock.Advance(shippingTimeout)
	s.runFor(t, 0)
	shown := s.requireRun(t, "show -flow o", exitOK, "blocked by an unread signal", "1 unread signal\nshippd  1 signal\n")
	require.NotContains(t, shown.out, "until a deploy")
	require.Contains(t, shown.out, " ago, at "+formatTime(s.clock.Now()), "backdate needs a time before the deadline")

	s.requireRun(t, "discard-signals o shippd", exitDryRun,
		"would lose 1 unread signal shippd", "time out or be cancelled", "undo its actions")
	s.requireRun(t, "discard-signals o shippd -yes", exitOK, "discard-signals: 1 of 1 run\n")
	s.catchUp(t)

	_, err := w.Handle("o").Result(t.Context())
	require.ErrorContains(t, err, flow.ErrTimeout.Error())
	s.bank.onlyKeyOf(t, "refund o")
	shown = s.requireRun(t, "show -flow o", exitOK, "latest discarded signals\nshippd  dropped\n")
	require.NotContains(t, shown.out, "decode")
}

func TestDiscardSignalsKeepsACorrectedSignal(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, w := newTypedShipments(t)
	s.startWait(t, w, "o", "WaitForSignal")
	for _, payload := range []any{"seven", true} {
		require.NoError(t, s.orders.Signal(t.Context(), "o", "shipped", payload, ""))
	}
	s.runFor(t, 0)
	s.requireRun(t, "discard-signals o shipped", exitDryRun, "would lose 2 unreadable signals shipped; unless")
	s.requireRun(t, "signal o shipped 7", exitDryRun, discardHint)
	require.NoError(t, s.orders.Signal(t.Context(), "o", "shipped", 7, "")) // by the shop's clock, so that it is timely
	s.runFor(t, 0)

	s.requireRun(t, "discard-signals o shipped", exitDryRun,
		"would lose 2 unreadable signals shipped, and keep 1 other with that name, such as a corrected one")
	s.requireRun(t, "discard-signals o shipped -yes", exitOK)
	s.catchUp(t)

	require.Equal(t, "DONE", s.summaryOf(t, "o").Status)
	require.Empty(t, s.bank.keysOf("refund o"))
}

func TestDiscardWithAnUnknownOutcomeAdvisesACheck(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, w := newTypedShipments(t)
	s.startWait(t, w, "o", "WaitForSignal")
	require.NoError(t, s.orders.Signal(t.Context(), "o", "shipped", "seven", ""))
	s.runFor(t, 0)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	proxy := mongotest.NewProxy(t, mongotest.Standalone(t).Addr(t))
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "update" {
			cancel()
			return mongotest.Cut
		}
		return mongotest.Pass
	})
	s.uri = proxy.URI()
	r := s.runWithContext(t, ctx, nil, "discard-signals", "o", "shipped", "-yes")
	require.Equal(t, exitServerError, r.code, r.err)
	require.Contains(t, r.err, "check with `mongostore show -flow o`")
}

func TestSignalKeyBelongsToItsName(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "r")
	require.NoError(t, s.engine.Signal(t.Context(), "r", "paid", nil, "k"))
	s.requireRun(t, "signal r paid -key k -yes", exitOK, "has already had a signal with the key k")
	s.requireRun(t, "signal r shipped -key k -yes", exitOK, "1 of 1 run")

	// An older run has stored a key without the signal's name.
	_, err := s.coll("flow_executions").UpdateByID(t.Context(), "r", bson.M{"$push": bson.M{"processed": "old"}})
	require.NoError(t, err)
	s.requireRun(t, "signal r shipped -key old -yes", exitOK, "has already had a signal with the key old")
	require.Equal(t, 2, s.describe(t, "r").UnreadSignals)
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
