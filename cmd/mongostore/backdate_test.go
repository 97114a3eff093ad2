package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var shipmentWaits = []string{"WaitForSignal", "Select", "SelectUntil"}

// newShipmentWaits returns a shop and a workflow that charges, and then awaits "shipped" with the function that its input names.
func newShipmentWaits(t *testing.T) (*bankShop, *flow.Workflow[string, any]) {
	t.Helper()
	s := newFixture(t, mongotest.Standalone(t)).withBankShop(t, new(fakeBank), flow.Options{})
	deadline := s.clock.Now().Add(shippingTimeout)
	return s, flow.Register(s.orders, "shipment", func(c *flow.Context, wait string) (any, error) {
		_, err := s.charge.Do(c, "charge", c.RunID())
		sources := []flow.Source{flow.OnSignal[any]("returned"), flow.OnSignal[any]("shipped")}
		switch {
		case err != nil:
		case wait == "Select":
			_, err = flow.Select(c, "news", shippingTimeout, sources...)
		case wait == "SelectUntil":
			_, err = flow.SelectUntil(c, "news", deadline, sources...)
		}
		if err != nil {
			return nil, err
		}
		return flow.WaitForSignal[any](c, "shipped", shippingTimeout)
	})
}

func (s *bankShop) startWait(t *testing.T, w *flow.Workflow[string, any], id, wait string, opts ...flow.StartOptions) {
	t.Helper()
	_, err := w.Start(t.Context(), id, wait, opts...)
	require.NoError(t, err)
	s.runFor(t, 0)
}

// backdateLine returns the command that makes the signal count as sent d after the shop's present time.
func (s *bankShop) backdateLine(id string, d time.Duration) string {
	return "backdate " + id + " shipped " + s.clock.Now().Add(d).Format(time.RFC3339)
}

func TestBackdatedSignalEndsAnExpiredWait(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, wait := range shipmentWaits {
		t.Run(wait, func(t *testing.T) {
			t.Parallel()
			s, w := newShipmentWaits(t)
			for _, id := range []string{"late", "backdated", "repeated"} {
				s.startWait(t, w, id, wait)
			}
			s.requireRun(t, "after-restore -pause -yes", exitOK, "expired: ")
			s.requireRun(t, "signal repeated shipped 7 -yes", exitOK) // as the sender would
			for _, id := range []string{"late", "backdated", "repeated"} {
				s.requireRun(t, "signal "+id+" shipped 7 -yes", exitOK)
			}
			for _, id := range []string{"backdated", "repeated"} {
				s.requireRun(t, s.backdateLine(id, shippingTimeout-time.Second)+" -yes", exitOK, "1 of 1 run")
			}
			s.requireRun(t, "after-restore -resume -yes", exitOK)
			s.catchUp(t)

			_, err := w.Handle("late").Result(t.Context())
			require.ErrorContains(t, err, flow.ErrTimeout.Error())
			s.bank.onlyKeyOf(t, "refund late")
			for _, id := range []string{"backdated", "repeated"} {
				require.Equal(t, "DONE", s.summaryOf(t, id).Status, id)
				payload, err := w.Handle(id).Result(t.Context())
				require.NoError(t, err)
				require.EqualValues(t, 7, payload)
				require.Empty(t, s.bank.keysOf("refund "+id))
			}
		})
	}
}

// The wait gets its signal, but StartOptions.Timeout then cancels the run at its next step.
func TestBackdateDoesNotLiftTheTimeoutOfTheRun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, w := newShipmentWaits(t)
	_, err := s.order.Start(t.Context(), "order", purchase{}, flow.StartOptions{Timeout: time.Hour})
	require.NoError(t, err)
	for _, wait := range shipmentWaits {
		s.startWait(t, w, wait, wait, flow.StartOptions{Timeout: time.Hour})
	}
	s.requireRun(t, "after-restore -pause -yes", exitOK, "expired: deadline, signal shipped#1\n", "expired: deadline, select news\n")
	for _, id := range append([]string{"order"}, shipmentWaits...) {
		s.requireRun(t, "signal "+id+" shipped -yes", exitOK)
		s.requireRun(t, s.backdateLine(id, time.Minute)+" -yes", exitOK, "own timeout has passed")
	}
	s.requireRun(t, "after-restore -resume", exitDryRun, "expired: deadline")
	s.requireRun(t, "after-restore -resume -yes", exitOK)
	s.catchUp(t)
	for _, id := range shipmentWaits { // these return without another step
		require.Equal(t, "DONE", s.summaryOf(t, id).Status, id)
		require.Empty(t, s.bank.keysOf("refund "+id))
	}
	require.Equal(t, "CANCELLED", s.summaryOf(t, "order").Status)
	require.Empty(t, s.bank.keysOf("mail order"))
	s.bank.onlyKeyOf(t, "refund order")
}

func TestBackdateRefusesAChangeThatWouldNotHelp(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, w := newShipmentWaits(t)
	for _, id := range shipmentWaits {
		s.startWait(t, w, id, id)
	}
	for _, id := range shipmentWaits {
		s.requireRefusal(t, s.backdateLine(id, 0), exitProblemFound, "is not paused", "`mongostore pause -flow "+id+"`")
		s.requireRun(t, "pause -flow -yes "+id, exitOK)
		s.requireRun(t, "signal -yes "+id+" other", exitOK)
		s.requireRefusal(t, s.backdateLine(id, 0), exitProblemFound, "has no unread signal shipped", "send it first")
		s.requireRun(t, "signal -yes "+id+" shipped", exitOK)
		before := s.databaseAsText(t)
		s.requireRefusal(t, s.backdateLine(id, shippingTimeout), exitProblemFound,
			"only until "+formatTime(s.clock.Now().Add(shippingTimeout)), "pass an earlier TIME")
		require.Equal(t, before, s.databaseAsText(t))
	}
	s.requireRefusal(t, s.backdateLine("absent", 0), exitNotFound, "not found")
	s.requireRefusal(t, s.backdateLine("Select", 1000*time.Hour), exitUsage, "TIME", "future")
	s.requireRefusal(t, "backdate Select shipped yesterday", exitUsage, "TIME")
	s.requireRefusal(t, "backdate Select shipped", exitUsage, "RUN NAME TIME")
	s.requireRun(t, "terminate Select -yes", exitOK)
	s.requireRefusal(t, s.backdateLine("Select", 0), exitProblemFound, "has finished as FAILED")
}

func TestBackdateCanBeRepeated(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newBankShop(t)
	s.startOrders(t, purchase{}, "o")
	s.requireRun(t, "after-restore -pause -yes", exitOK)
	s.requireRun(t, "signal o shipped -yes", exitOK)
	before := s.databaseAsText(t)
	s.requireRun(t, s.backdateLine("o", time.Minute), exitDryRun, "as sent at "+formatTime(s.clock.Now().Add(time.Minute)))
	require.Equal(t, before, s.databaseAsText(t))
	for _, d := range []time.Duration{time.Minute, time.Minute, 2 * time.Minute} {
		s.requireRun(t, s.backdateLine("o", d)+" -yes -json", exitOK, `{"action":"backdate","found":1,"done":1}`)
	}
	s.requireRun(t, "show -flow o", exitOK, "1 unread signal\n", "paused after a restore")
	s.catchUp(t)
	require.Empty(t, s.bank.keysOf("mail o"), "the run is still paused")
	s.requireRun(t, "resume o -flow -yes", exitOK)
	s.catchUp(t)
	s.bank.onlyKeyOf(t, "mail o")
	require.Empty(t, s.bank.keysOf("refund o"))
}

// The list tells the operator which runs will be refunded, so it must not keep a wait that a backdated signal ends.
func TestWaitWithABackdatedSignalIsNotListedAsExpired(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, w := newShipmentWaits(t)
	for _, id := range shipmentWaits {
		s.startWait(t, w, id, id)
	}
	s.requireRun(t, "after-restore -pause -yes", exitOK)
	for _, id := range shipmentWaits {
		s.requireRun(t, "signal -yes "+id+" shipped", exitOK)
		s.requireRun(t, "after-restore -resume", exitDryRun, "expired: ")
		s.requireRun(t, s.backdateLine(id, time.Minute)+" -yes", exitOK)
	}
	require.NotContains(t, s.requireRun(t, "after-restore -resume", exitDryRun, "action charge").out, "expired")
}

func TestBackdatedSignalCompletesAnOrder(t *testing.T) {
	t.Parallel()
	s := newBankShop(t)
	_, err := s.order.Start(t.Context(), "order", purchase{})
	require.NoError(t, err)
	_, err = s.orders.Drain(t.Context())
	require.NoError(t, err)
	backdate := s.backdateLine("order", time.Minute)

	s.requireRun(t, "pause -flow order -yes", exitOK)
	s.clock.Advance(2 * shippingTimeout)
	require.NoError(t, s.orders.Signal(t.Context(), "order", "shipped", nil, ""))
	s.requireRun(t, backdate+" -yes", exitOK, "1 of 1 run")
	s.requireRun(t, "resume -flow order -yes", exitOK)
	s.clock.Advance(24 * time.Hour) // the command makes the run due by the system's clock
	_, err = s.orders.Drain(t.Context())
	require.NoError(t, err)

	require.Equal(t, "DONE", s.summaryOf(t, "order").Status)
	require.Empty(t, s.bank.keysOf("refund order"))
}
