package mongostoretest_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestRequireFailuresShowActualState(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	relay := newRelay(t, store, newIdempotentHandlers(store))
	placeOrder(t, store, &clock)

	const id = "order-1"
	emit := mongostore.Emit{TargetID: "account-1", Event: Charge{4200}}
	mongostoretest.RequireStatus(t, store, id, "PAYING")
	mongostoretest.RequireTimers(t, store, id, "Pay.Late")
	mongostoretest.RequireEmitted(t, store, id, Charge{4200})
	mongostoretest.RequireEmitted(t, store, id, emit)

	for _, tt := range []struct {
		name string
		test func(tb testing.TB)
		want []string
	}{
		{"Status", func(tb testing.TB) { mongostoretest.RequireStatus(tb, store, id, "PAID") }, []string{"status of order-1 is PAYING, want PAID", "order-1 has status PAYING, version 1", `"cents": 4200`}},
		{"Timers", func(tb testing.TB) { mongostoretest.RequireTimers(tb, store, id) }, []string{`["Pay.Late"], want []`, "timer Pay.Late at 2024-01-03 00:00:00"}},
		{"OtherEvent", func(tb testing.TB) { mongostoretest.RequireEmitted(tb, store, id, Charge{42}) }, []string{"got:\n  {\"cents\":4200} for account-1\n", "want:\n  {\"cents\":42}"}},
		{"OtherTarget", func(tb testing.TB) {
			mongostoretest.RequireEmitted(tb, store, id, mongostore.Emit{Event: Charge{4200}})
		}, []string{"for account-1"}},
		{"NoEvent", func(tb testing.TB) { mongostoretest.RequireEmitted(tb, store, id) }, []string{"want: none"}},
		{"Pending", func(tb testing.TB) { mongostoretest.RequireNothingPending(tb, relay) }, []string{"found pending entries", "event 1: {\"cents\":4200} for account-1", "timer Pay.Late"}},
		{"Unknown", func(tb testing.TB) { mongostoretest.RequireStatus(tb, store, "order-2", "PAID") }, []string{"order-2", "not found"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			output := failureOutput(t, tt.test)
			for _, want := range tt.want {
				require.Contains(t, output, want)
			}
		})
	}
}

func TestRequireNothingPendingReportsDeadLetters(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	placeOrder(t, store, &clock)
	entries, err := store.PendingOutbox(t.Context(), 1)
	require.NoError(t, err)
	require.NoError(t, store.Bury(t.Context(), entries[0], mongostore.ErrNotFound))
	relay := newRelay(t, store, newIdempotentHandlers(store))
	clock.RunUntilIdle(t, relay)
	output := failureOutput(t, func(tb testing.TB) { mongostoretest.RequireNothingPending(tb, relay) })
	require.Contains(t, output, "dead letter of order-1: event 1: {\"cents\":4200} for account-1")
}

func TestRequireEmittedSeesEventsDeliveredThroughTwice(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	relay := newRelay(t, store, mongostoretest.Twice(t, store, newIdempotentHandlers(store)))
	placeOrder(t, store, &clock)
	clock.RunUntilIdle(t, relay)
	mongostoretest.RequireEmitted(t, store, "order-1", Charge{4200})
	mongostoretest.RequireTimers(t, store, "order-1")
	mongostoretest.RequireNothingPending(t, relay)
}

func TestRequireEmittedSeesEventsDeliveredInSubtest(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	placeOrder(t, store, &clock)
	t.Run("Deliver", func(t *testing.T) {
		clock.RunUntilIdle(t, newRelay(t, store, mongostoretest.Twice(t, store, newIdempotentHandlers(store))))
	})
	mongostoretest.RequireEmitted(t, store, "order-1", Charge{4200})
}
