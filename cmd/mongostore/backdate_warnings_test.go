package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const discardHint = "`mongostore discard-signals -flow o shipped`"

func TestSuppliedSignalEndsAHeldWait(t *testing.T) {
	t.Parallel()
	for _, wait := range []string{"WaitForSignal", "Select"} {
		t.Run(wait, func(t *testing.T) {
			t.Parallel()
			if wait == "Select" {
				mongotest.SkipIfShort(t, "is a variant")
			}
			s, w := newTypedShipments(t)
			s.startWait(t, w, "o", wait)
			require.NoError(t, s.orders.Signal(t.Context(), "o", "shipped", "seven", ""))
			inTime := s.backdateLine("o", time.Minute)
			tooLate := s.backdateLine("o", shippingTimeout)
			s.clock.Advance(shippingTimeout)
			s.runFor(t, 0)
			s.requireRun(t, "show -flow o", exitOK, "blocked by an unread signal", "shipped  unread\n    cannot be decoded into int")

			s.requireRun(t, "pause -flow o -yes", exitOK)
			s.requireRun(t, "signal o shipped 7 -yes", exitOK, "so a new signal is late unless you backdate it", discardHint)
			s.requireRefusal(t, tooLate, exitProblemFound, "pass an earlier TIME")
			require.NotContains(t, s.requireRun(t, inTime+" -yes", exitOK, discardHint).err, "docs/runbook.md")
			s.requireRun(t, "discard-signals o shipped -yes", exitOK)
			s.requireRun(t, "resume -flow o -yes", exitOK)
			s.catchUp(t)

			require.Equal(t, "DONE", s.summaryOf(t, "o").Status)
			parcel, err := w.Handle("o").Result(t.Context())
			require.NoError(t, err)
			require.EqualValues(t, 7, parcel)
			require.Empty(t, s.bank.keysOf("refund o"))
		})
	}
}

func TestBackdatedSignalPrecedesTheCancellation(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const warning = "was cancelled before the signal was stored"
	s, w := newTypedShipments(t)
	s.startWait(t, w, "o", "WaitForSignal")
	require.NoError(t, s.orders.Signal(t.Context(), "o", "shipped", "seven", ""))
	s.clock.Advance(time.Minute)
	require.NoError(t, s.orders.Cancel(t.Context(), "o"))
	s.runFor(t, 0)

	s.requireRun(t, "pause -flow o -yes", exitOK)
	require.NotContains(t, s.requireRun(t, s.backdateLine("o", 0), exitDryRun).err, warning)
	s.requireRun(t, "signal o shipped 7 -yes", exitOK, "the run is cancelled", "late unless you backdate it")
	s.requireRun(t, s.backdateLine("o", 0), exitDryRun, "ignores the signal unless you pass an earlier TIME")
	s.requireRun(t, s.backdateLine("o", -time.Second)+" -yes", exitOK, warning)
	s.requireRun(t, "discard-signals o shipped -yes", exitOK)
	s.requireRun(t, "resume -flow o -yes", exitOK)
	s.catchUp(t)
	require.Equal(t, "DONE", s.summaryOf(t, "o").Status)
	require.Empty(t, s.bank.keysOf("refund o"))
}

// ancestry describes the run "top" in the queue "billing". Its child "middle" runs the shipment "o", and both are in the default queue.
type ancestry struct {
	selectTimeout   time.Duration // of the Select of "top"
	selectsOnSignal bool          // instead of on "middle"
	runTimeout      time.Duration // of "top"
}

func (a ancestry) start(t *testing.T) *bankShop {
	t.Helper()
	s, shipment := newShipmentWaits(t)
	middle := flow.Register(s.orders, "middle", func(c *flow.Context, _ int) (any, error) {
		return flow.RunChild(c, shipment, "o", "WaitForSignal")
	})
	top := flow.Register(s.billing, "top", func(c *flow.Context, _ int) (any, error) {
		_, _ = flow.Select(c, "earlier", -1, flow.OnSignal[any]("note"))
		child, err := flow.StartChild(c, middle, "middle", 0)
		if err != nil {
			return nil, err
		}
		source := flow.Source(child)
		if a.selectsOnSignal {
			source = flow.OnSignal[any]("note")
		}
		_, _ = flow.Select(c, "delivery", a.selectTimeout, source)
		return child.Wait(c)
	})
	_, err := top.Start(t.Context(), "top", 0, flow.StartOptions{Timeout: a.runTimeout})
	require.NoError(t, err)
	s.runFor(t, 0)
	s.requireRun(t, "pause -flow o -yes", exitOK)
	s.requireRun(t, "signal o shipped -yes", exitOK)
	return s
}

func TestBackdateWarnsOfAnExpiredAncestor(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const day = 24 * time.Hour
	for name, c := range map[string]struct {
		ancestry
		elapsed time.Duration // for the engines; the command's clock is three hours later
		want    string
	}{
		"pending Select":      {ancestry{selectTimeout: time.Hour}, 0, "'select delivery'"},
		"timed-out Select":    {ancestry{selectTimeout: time.Minute}, time.Minute, "'select delivery'"},
		"pending deadline":    {ancestry{runTimeout: time.Hour}, 0, "deadline"},
		"enforced deadline":   {ancestry{runTimeout: time.Minute}, time.Minute, "deadline"},
		"nothing has expired": {ancestry{selectTimeout: day, runTimeout: day}, 0, ""},
		"Select on a signal":  {ancestry{selectTimeout: time.Hour, selectsOnSignal: true}, 0, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := c.start(t)
			s.runFor(t, c.elapsed)
			for code, flag := range map[int]string{exitDryRun: "", exitOK: " -yes"} {
				r := s.requireRun(t, s.backdateLine("o", 0)+flag, code)
				if c.want == "" {
					require.NotContains(t, r.err, "the ancestor")
					continue
				}
				require.Contains(t, r.err, "the ancestor top has expired at "+c.want+", so it may undo its actions")
				require.Contains(t, r.err, "`mongostore show -queue billing top`")
			}
		})
	}
}

func TestBackdateSucceedsIfAnAncestorCannotBeRead(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := ancestry{selectTimeout: time.Hour}.start(t)
	_, err := s.coll("flow_billing_executions").UpdateByID(t.Context(), "top", bson.M{"$set": bson.M{"data": "{"}})
	require.NoError(t, err)
	s.requireRun(t, s.backdateLine("o", 0)+" -yes", exitOK, "cannot check whether the ancestor top has expired")
	_, err = s.coll("flow_billing_executions").DeleteOne(t.Context(), bson.M{"_id": "top"})
	require.NoError(t, err)
	require.NotContains(t, s.requireRun(t, s.backdateLine("o", 0)+" -yes", exitOK).err, "the ancestor")
}
