package mongostoretest_test

import (
	"context"
	"errors"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestRunForFiresTimerAtItsTime(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	relay := newRelay(t, store, newIdempotentHandlers(store))
	placeOrder(t, store, &clock)
	start := clock.Now()
	clock.RunFor(t, 47*time.Hour, relay)
	require.Equal(t, start.Add(47*time.Hour), clock.Now())
	mongostoretest.RequireStatus(t, store, "order-1", "PAYING")
	clock.RunFor(t, time.Hour, relay)
	mongostoretest.RequireStatus(t, store, "order-1", "LATE")
}

func TestRunUntilIdleSkipsBackoffAndLeaseExpiry(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	h := newIdempotentHandlers(store)
	deliver, tries := h.Outbox, 0
	h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
		if tries++; tries < 5 {
			return errors.New("no route")
		}
		return deliver(ctx, e)
	}
	placeOrder(t, store, &clock)
	held, err := store.Claim(t.Context(), mongostore.ClaimOptions{}) // simulates a worker that is killed while it holds the lease
	require.NoError(t, err)
	require.Len(t, held, 1)
	relay := newRelay(t, store, h)
	clock.RunUntilIdle(t, relay)
	require.Equal(t, 5, tries)
	mongostoretest.RequireNothingPending(t, relay)
}

// updateOrder commits the changes that change makes to the order id.
func updateOrder(ctx context.Context, store *mongostore.Store, id string, change func(ch *mongostore.Changes)) error {
	var order Order
	_, err := store.Update(ctx, id, &order, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
		change(ch)
		return nil
	})
	return err
}

func TestRunUntilIdleReportsEndlessLoops(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, tt := range []struct {
		name, reason, pending string
		injectBug             func(*mongostore.Store, *mongostoretest.Clock, *mongostore.Handlers)
	}{
		{"Timers", "not idle after 200 clock advances", "pending timer Pay.Late at 2024-", func(store *mongostore.Store, clock *mongostoretest.Clock, h *mongostore.Handlers) {
			h.Timer = func(ctx context.Context, t mongostore.Timer) error {
				return updateOrder(ctx, store, t.ExecutionID, func(ch *mongostore.Changes) {
					ch.Timers = []mongostore.TimerOp{{Path: t.Path, FireAt: clock.Now().Add(time.Hour)}}
				})
			}
		}},
		{"Events", "not idle after 500ms", "pending event ", func(store *mongostore.Store, clock *mongostoretest.Clock, h *mongostore.Handlers) {
			clock.SetRealTimeLimit(500 * time.Millisecond)
			h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
				return updateOrder(ctx, store, e.ExecutionID, func(ch *mongostore.Changes) { ch.Emits = []mongostore.Emit{{Event: "again"}} })
			}
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			var clock mongostoretest.Clock
			store := newStore(t, &clock)
			h := newIdempotentHandlers(store)
			tt.injectBug(store, &clock, &h)
			placeOrder(t, store, &clock)
			output := failureOutput(t, func(tb testing.TB) { clock.RunUntilIdle(tb, newRelay(t, store, h)) })
			require.Contains(t, output, tt.reason)
			require.Contains(t, output, "order-1 has status PAYING")
			require.Contains(t, output, tt.pending)
		})
	}
}

func TestRunUntilIdleReportsLastError(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	h := newIdempotentHandlers(store)
	h.Outbox = func(context.Context, mongostore.OutboxEntry) error {
		return mongostore.RetryAfter(time.Second, errors.New("no route"))
	}
	placeOrder(t, store, &clock)
	output := failureOutput(t, func(tb testing.TB) { clock.RunUntilIdle(tb, newRelay(t, store, h)) })
	require.Contains(t, output, "event 1 was tried 201 times, next at 2024-01-01 00:03:21: no route")
	require.Contains(t, output, `pending event 1: {"cents":4200} for account-1`)
}

func TestRunForStopsWhenHandlerCallsFatal(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	h := newIdempotentHandlers(store)
	tries := 0
	h.Outbox = func(context.Context, mongostore.OutboxEntry) error {
		tries++
		runtime.Goexit() // as t.Fatal does
		return nil
	}
	placeOrder(t, store, &clock)
	output := failureOutput(t, func(tb testing.TB) { clock.RunFor(tb, time.Hour, newRelay(t, store, h)) })
	require.Contains(t, output, "a handler called t.Fatal")
	require.Equal(t, 1, tries)
}

func TestRunRejectsStoreWithDifferentClock(t *testing.T) {
	t.Parallel()
	var clock, other mongostoretest.Clock
	store := newStore(t, &clock)
	output := failureOutput(t, func(tb testing.TB) { other.RunUntilIdle(tb, newRelay(t, store, newIdempotentHandlers(store))) })
	require.Contains(t, output, "set its Config.Clock to this clock")
}
