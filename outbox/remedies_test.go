package outbox_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestRetryNow(t *testing.T)  { run(t, retryNowTests) }
func TestInterrupt(t *testing.T) { run(t, interruptTests) }

func (b *bundle) retryNow(t testing.TB, ids ...string) int {
	t.Helper()
	n, err := b.store.RetryNow(t.Context(), ids...)
	require.NoError(t, err)
	return n
}

func (b *bundle) interrupt(t testing.TB, ids ...string) int {
	t.Helper()
	n, err := b.store.Interrupt(t.Context(), ids...)
	require.NoError(t, err)
	return n
}

var retryNowTests = tests{
	"EndsABackoffAndKeepsTheHistory": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 2)...)
		failedAt := b.clock.Now()
		require.NoError(t, b.store.Retry(t.Context(), b.claimOne(t), time.Hour, errors.New("down")))
		b.clock.Advance(time.Second)
		require.Equal(t, 1, b.retryNow(t, "h:e-0", "h:e-0", "h:e-1"))
		require.Zero(t, b.retryNow(t, "h:e-0"))
		require.NoError(t, b.store.Release(t.Context(), b.claimOne(t)), "a release must not bring the backoff back")
		d := b.claimOne(t)
		require.Equal(t, []any{"h:e-0", 2, "down", failedAt}, []any{d.ID, d.Attempt, d.LastError, d.StuckSince})
	},

	"IgnoresOtherDeliveries": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 3)...)
		ds := b.claim(t, 3)
		b.complete(t, ds[0])
		require.NoError(t, b.store.Bury(t.Context(), ds[1], nil))
		delayed := msg("delayed", "k")
		delayed.NotBefore = b.clock.Now().Add(time.Hour)
		b.append(t, delayed, msg("waiting", "k"))
		before := b.contents(t)
		require.Zero(t, b.retryNow(t))
		require.Zero(t, b.retryNow(t, append(idsOf(ds), "h:delayed", "h:waiting", "h:never")...))
		require.Equal(t, before, b.contents(t))
	},

	"WakesABusInAnotherProcess": func(t *testing.T, b *bundle) {
		bus := newBusOn(t, b.newStore(t, b.client), outbox.BusConfig{PollEvery: time.Hour})
		bus.StopPollingWhenIdle()
		subscribe(t, bus, "h", func(context.Context, outbox.Event[placed]) error { return nil }, outbox.SubscribeOptions{})
		b.publish(t, bus, outbox.PublishOptions{}, orders(1)...)
		d := b.claimOne(t)
		require.NoError(t, b.store.Retry(t.Context(), d, 24*time.Hour, nil))
		b.publish(t, bus, outbox.PublishOptions{}, orders(1)...)
		startBus(t, bus)
		eventually(t, func() bool { return b.stats(t).Completed == 1 }, "the bus delivers the other event")
		require.Equal(t, 1, b.retryNow(t, d.ID))
		eventually(t, func() bool { return b.stats(t).Completed == 2 }, "the bus wakes")
	},

	"BothRemediesRejectBadInputAndReportALostReply": func(t *testing.T, b *bundle) {
		s, proxy := b.proxiedStoreNoRetries(t)
		b.append(t, msg("e", "k"))
		id := b.claimOne(t).ID
		inTxn, _ := b.begin(t)
		for _, remedy := range []func(*outbox.Store, context.Context, ...string) (int, error){(*outbox.Store).Interrupt, (*outbox.Store).RetryNow} {
			before := b.doc(t, id)
			for _, bad := range invalidStrings {
				_, err := remedy(b.store, t.Context(), id, bad)
				require.Equal(t, "deliveryIDs[1]", invalidField(err), "%.20q", bad)
			}
			_, err := remedy(b.store, inTxn, id)
			require.Equal(t, "ctx", invalidField(err))
			require.Equal(t, before, b.doc(t, id))

			proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
			_, err = remedy(s, t.Context(), id)
			require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
			n, err := remedy(s, t.Context(), id)
			require.NoError(t, err)
			require.Zero(t, n)
		}
		require.Equal(t, 2, b.claimOne(t).Attempt)
	},
}

// interruptedBus is a running bus whose first handler call has been interrupted.
type interruptedBus struct {
	recorder
	id    string
	calls atomic.Int32
}

// interruptFirstCall starts a bus that calls hang for the first attempt, and interrupts that attempt.
func (b *bundle) interruptFirstCall(t *testing.T, opts outbox.SubscribeOptions, hang func(context.Context) error) *interruptedBus {
	t.Helper()
	h, entered := &interruptedBus{}, make(chan string, 1)
	bus := b.newBus(t, outbox.BusConfig{LeaseFor: shortLease, PollEvery: 20 * time.Millisecond, Observe: h.observe})
	subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
		if h.calls.Add(1) > 1 {
			return nil
		}
		entered <- "h:" + e.ID
		return hang(ctx)
	}, opts)
	b.publish(t, bus, outbox.PublishOptions{}, orders(1)...)
	startBus(t, bus)
	h.id = mongotest.Receive(t, entered)
	require.Equal(t, 1, b.interrupt(t, h.id))
	return h
}

func (h *interruptedBus) await(t *testing.T, kind string) mongostore.RelayEvent {
	t.Helper()
	eventually(t, func() bool { return len(h.eventsOf(kind)) > 0 }, kind)
	return h.eventsOf(kind)[0]
}

var interruptTests = tests{
	"FailsTheAttemptAndRetriesAtTheEndOfTheLease": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 2)...)
		d, _ := b.markRunning(t)
		require.Equal(t, 1, b.interrupt(t, d.ID, "h:e-1"))
		b.requireStuck(t, b.clock.Now(), time.Time{})
		before := b.doc(t, d.ID)
		for name, op := range leaseOps {
			require.ErrorIs(t, op(t.Context(), b.store, d), mongostore.ErrLeaseLost, name)
		}
		require.Equal(t, before, b.doc(t, d.ID))
		b.clock.Advance(d.Until.Sub(b.clock.Now()) - time.Millisecond)
		require.Empty(t, b.claim(t, 10))
		b.clock.Advance(time.Millisecond)
		again := b.claimOne(t)
		require.Equal(t, []any{d.ID, 2, "interrupted by an operator"}, []any{again.ID, again.Attempt, again.LastError})
	},

	"IgnoresDeliveriesWithoutALiveLease": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 4)...)
		ds := b.claim(t, 4)
		b.complete(t, ds[0])
		require.NoError(t, b.store.Bury(t.Context(), ds[1], nil))
		require.NoError(t, b.store.Retry(t.Context(), ds[2], 2*time.Hour, nil))
		b.clock.Advance(time.Hour)
		before := b.contents(t)
		require.Zero(t, b.interrupt(t, append(idsOf(ds), "h:never")...))
		require.Equal(t, before, b.contents(t))
	},

	"KeepsTheKeyBlockedForARequeuedDelivery": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 2)...)
		dead := b.bury(t, 1)[0]
		hung := b.claimOne(t)
		require.Equal(t, 1, b.requeue(t, dead))
		require.Equal(t, 1, b.interrupt(t, hung.ID))
		require.Empty(t, b.claim(t, 10), "the interrupted handler may still run")
		b.clock.Advance(hung.Until.Sub(b.clock.Now()))
		require.Equal(t, dead, b.claimOne(t).ID)
	},

	"IsNotCountedAsACrash": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		first := b.clock.Now()
		for attempt := range int64(2) {
			id := b.claimOne(t).ID
			if attempt > 0 { // as a bus does before it calls the handler
				edit(t, b.deliveries, id, kv("$inc", kv("runs", 1, "deaths", 1)))
			}
			require.Equal(t, 1, b.interrupt(t, id))
			doc := b.doc(t, id)
			require.Equal(t, []int64{attempt + 1, 0}, []int64{doc.Lookup("runs").AsInt64(), doc.Lookup("deaths").AsInt64()})
			require.Equal(t, first, doc.Lookup("failing_since").Time().UTC())
			b.clock.Advance(time.Minute)
		}
	},

	"CancelsAHungHandler": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		h := b.interruptFirstCall(t, outbox.SubscribeOptions{Concurrency: 1}, func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() })
		h.await(t, "lease_lost")
		require.EqualValues(t, 1, h.calls.Load())
		b.clock.Advance(shortLease)
		require.Equal(t, 2, h.await(t, "delivered").Attempt)
	},

	"RetriesBesideAHandlerThatIgnoresItsContext": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		blocked, canceled := make(chan struct{}), make(chan struct{})
		unblock := sync.OnceFunc(func() { close(blocked) })
		defer unblock()
		h := b.interruptFirstCall(t, outbox.SubscribeOptions{Concurrency: 2}, func(ctx context.Context) error {
			context.AfterFunc(ctx, func() { close(canceled) })
			<-blocked
			return nil
		})
		mongotest.Receive(t, canceled)
		b.clock.Advance(shortLease)
		require.Equal(t, 2, h.await(t, "delivered").Attempt)
		unblock()
		h.await(t, "lease_lost")
		require.Len(t, h.eventsOf("delivered"), 1)
	},

	"RollsBackATransactionalHandler": func(t *testing.T, b *bundle) {
		interrupted := make(chan struct{})
		h := b.interruptFirstCall(t, outbox.SubscribeOptions{Transactional: true}, func(ctx context.Context) error {
			<-interrupted
			return insert(ctx, b.business(), "row")
		})
		close(interrupted)
		h.await(t, "lease_lost")
		require.Empty(t, idsIn(t, b.business()))
		require.Equal(t, "pending", b.status(t, h.id))
	},
}
