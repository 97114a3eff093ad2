package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

var noon = time.Date(2026, 1, 2, 12, 0, 0, 0, time.UTC)

// handle applies ev to m as the engine does, without a store.
func handle(m Machine, ev Event) (ch mongostore.Changes, handled bool) {
	s := &Step{Event: ev, Now: noon, header: m.ExecutionHeader(), changes: &ch}
	return ch, m.Handle(s)
}

// mustHandle applies ev, and fails the test if m has no transition for it.
func mustHandle(t *testing.T, m Machine, ev Event) mongostore.Changes {
	t.Helper()
	ch, handled := handle(m, ev)
	require.True(t, handled, "no transition for %q at %q", ev.Name, m.ExecutionHeader().ActivePath)
	return ch
}

func newTestPlan(payer string) *Plan {
	return &Plan{
		Account: "account:01", Amount: 250, Payer: payer, PayWait: time.Second,
		Regions: []Region{{"North", time.Second}, {"South", 2 * time.Second}}, Transit: time.Minute,
	}
}

func startedOrder(t *testing.T) *Order {
	t.Helper()
	o := &Order{ID: "order:1"}
	mustHandle(t, o, Event{Name: "start", Plan: newTestPlan(payerPrompt)})
	return o
}

func TestOrderIgnoresCancelledTimer(t *testing.T) {
	t.Parallel()
	o := startedOrder(t)
	mustHandle(t, o, Event{Name: "paid"})
	_, handled := handle(o, Event{Name: timeoutEvent(paymentTimer)})
	require.False(t, handled)
	require.Equal(t, nodePack, o.ActivePath)
}

func openAccount(t *testing.T) *Account {
	t.Helper()
	a := &Account{ID: "account:01"}
	mustHandle(t, a, Event{Name: "open", Amount: 1000})
	return a
}

func TestVoidRefundsOnlyAppliedCharges(t *testing.T) {
	t.Parallel()
	a := openAccount(t)
	mustHandle(t, a, Event{Name: "charge", Order: "order:1", Amount: 250, Payer: payerPrompt})
	mustHandle(t, a, Event{Name: "charge", Order: "order:2", Amount: 100, Payer: payerGone})

	ch := mustHandle(t, a, Event{Name: "void", Order: "order:1"})
	require.Equal(t, []mongostore.Emit{{Event: Event{Name: postingRefund, Order: "order:1", From: "account:01", Amount: 250}}}, ch.Emits)
	require.Empty(t, mustHandle(t, a, Event{Name: "void", Order: "order:2"}).Emits, "order:2 was never paid")
	require.EqualValues(t, 1000, a.Balance)
}

// The machines must not deduplicate events, or the demo's checks could not show that the engine does.
func TestMachinesDoNotDeduplicate(t *testing.T) {
	t.Parallel()
	a := openAccount(t)
	for range 2 {
		mustHandle(t, a, Event{Name: "charge", Order: "order:1", Amount: 250, Payer: payerPrompt})
	}
	require.Equal(t, 2, a.Charges["order:1"].Applied)
	require.EqualValues(t, 500, a.Balance)
}

func TestNewMachineRejectsUnknownKind(t *testing.T) {
	t.Parallel()
	_, err := newMachine("invoice:1")
	require.ErrorContains(t, err, `no machine for execution "invoice:1"`)
}

func TestPlanIsDeterminedBySeed(t *testing.T) {
	t.Parallel()
	require.Equal(t, planOrder(7, 3, 100, time.Second), planOrder(7, 3, 100, time.Second))
	require.NotEqual(t, planOrder(7, 3, 100, time.Second), planOrder(8, 3, 100, time.Second))
	payers := map[string]int{}
	for n := range 100 {
		payers[planOrder(7, n, 100, time.Second).Payer]++
	}
	require.Equal(t, map[string]int{payerPrompt: 92, payerForgetful: 5, payerGone: 3}, payers)
}
