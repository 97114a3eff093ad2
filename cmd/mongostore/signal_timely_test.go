package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestTimelySignalEndsAHeldWait(t *testing.T) {
	t.Parallel()
	s, w := newTypedShipments(t)
	s.startWait(t, w, "o", "Select")
	require.NoError(t, s.orders.Signal(t.Context(), "o", "shippd", 7, ""))
	s.clock.Advance(shippingTimeout)
	s.runFor(t, 0)
	s.requireRun(t, "signal o shipped 7 -yes", exitProblemFound, "would ignore the signal", "add -timely")

	s.requireRun(t, "signal o shipped 7 -timely -key k -yes", exitOK, `keeps 1 unexpected signal "shippd" unread`, "1 of 1 run")
	s.requireRun(t, "signal o shipped 7 -timely -key k -yes", exitOK, "has already had a signal")

	s.catchUp(t)
	require.Equal(t, "DONE", s.summaryOf(t, "o").Status)
	require.Empty(t, s.bank.keysOf("refund o"))
}

func TestTimelySignalForACancelledRun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "is a variant")
	s, w := newTypedShipments(t)
	s.startWait(t, w, "o", "WaitForSignal")
	s.requireRefusal(t, "signal o shipped 7 -timely", exitProblemFound, "no signal holds a wait")
	require.NoError(t, s.orders.Signal(t.Context(), "o", "shipped", "seven", "used"))
	require.NoError(t, s.orders.Cancel(t.Context(), "o"))
	s.runFor(t, 0)
	s.requireRefusal(t, "signal o shipped 7", exitProblemFound, "add -timely")
	s.requireRefusal(t, "signal o shipped 7 -timely -key used", exitProblemFound, "use another -key")
	s.requireRefusal(t, "signal o other 7 -timely", exitProblemFound, "does not wait for")
	s.requireRun(t, "signal o shipped 7 -timely", exitDryRun, "discards 1 unreadable signal", "is cancelled at its next step or wait")

	s.requireRun(t, "signal o shipped 7 -timely -yes", exitOK)
	s.requireRefusal(t, "signal o shipped 7 -timely", exitProblemFound, "may have been supplied already")
	s.catchUp(t)
	require.Equal(t, "DONE", s.summaryOf(t, "o").Status)
}
