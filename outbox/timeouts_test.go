package outbox_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// TestAFailedCommandDoesNotMeanThatNothingIsDue drops individual commands of a claim or a drain.
func TestAFailedCommandDoesNotMeanThatNothingIsDue(t *testing.T) { run(t, timeoutTests) }

// createExpiredLeases publishes n events whose leases have expired, and returns those leases.
func (b *bundle) createExpiredLeases(t testing.TB, n int) []*outbox.Delivery {
	t.Helper()
	b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{}, orders(n)...)
	ds := b.claim(t, n)
	require.Len(t, ds, n)
	b.clock.Advance(time.Minute)
	return ds
}

func noopBus(t testing.TB, s *outbox.Store) *outbox.Bus {
	t.Helper()
	bus := newBusOn(t, s, outbox.BusConfig{})
	subscribe(t, bus, "h", noopHandler[placed], outbox.SubscribeOptions{})
	return bus
}

var timeoutTests = tests{
	"DrainReportsATimedOutLeaseWrite": func(t *testing.T, b *bundle) {
		b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{}, placed{})
		s, proxy := b.storeBehindProxy(t, options.Client().SetTimeout(time.Second))
		proxy.OnRequest(mongotest.Once(mongotest.Drop, "update"))
		_, err := noopBus(t, s).Drain(t.Context())
		require.ErrorIs(t, err, context.DeadlineExceeded)
	},

	"ClaimReportsALostLeaseWrite": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		s, proxy := b.proxiedStoreNoRetries(t)
		proxy.OnRequest(mongotest.Once(mongotest.Cut, "update"))
		_, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
		require.Error(t, err)
	},

	"SlowTakeoverIsNotMistakenForALock": func(t *testing.T, b *bundle) {
		const many = 40 // more than are probed one by one
		b.createExpiredLeases(t, many)
		s, proxy := b.proxiedStoreNoRetries(t)
		proxy.OnRequest(mongotest.Once(mongotest.Drop, "update"))
		ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: many})
		require.NoError(t, err)
		require.NotEmpty(t, ds)
		for _, d := range ds {
			require.Equal(t, 2, d.Attempt)
			require.Zero(t, b.doc(t, d.ID).Lookup("probe"), "a probe leaves nothing behind")
		}
		b.complete(t, ds...)
		require.Equal(t, many-len(ds), drain(t, noopBus(t, s)))
	},

	"ATakeoverWhoseProbeFailsIsAnError": func(t *testing.T, b *bundle) {
		b.createExpiredLeases(t, 1)
		s, proxy := b.proxiedStoreNoRetries(t)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			switch {
			case m.Command == "update" && m.N == 1:
				return mongotest.Drop
			case m.Command == "findAndModify":
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		_, err := noopBus(t, s).Drain(t.Context())
		require.Error(t, err)
	},

	"LockedDeliveriesDoNotHoldUpOtherExpiredOnes": func(t *testing.T, b *bundle) {
		const locked, free = 12, 5 // the locked ones fill the first claim
		ds := b.createExpiredLeases(t, locked+free)
		ctx, _ := b.begin(t)
		require.NoError(t, b.store.Complete(ctx, ds[:locked]...))
		s, _ := b.monitoredStore(t)
		require.Equal(t, free, drain(t, noopBus(t, s)))
	},

	"ManyLockedDeliveriesDoNotHoldUpPendingOnes": func(t *testing.T, b *bundle) {
		ds := b.createExpiredLeases(t, 100)
		ctx, _ := b.begin(t)
		require.NoError(t, b.store.Complete(ctx, ds...))
		b.append(t, msg("free", ""))
		claimed, err := b.newStore(t, b.client).Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: 1})
		require.NoError(t, err)
		require.Equal(t, []string{"h:free"}, idsOf(claimed))
	},

	"DrainFindsTheDeliveryWhosePromotionFailed": func(t *testing.T, b *bundle) {
		s, proxy := b.proxiedStoreNoRetries(t)
		s.SetWallClock(b.clock.Now) // claims repair only once
		var handled atomic.Bool
		publisher, bus := b.publisher(t, "h"), newBusOn(t, s, outbox.BusConfig{})
		subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
			if handled.Swap(true) {
				return nil
			}
			proxy.OnRequest(cutFirstKeyQueueRead())
			return b.tryPublish(ctx, publisher, outbox.PublishOptions{Key: "k"}, placed{})
		}, outbox.SubscribeOptions{})
		b.publish(t, publisher, outbox.PublishOptions{Key: "k"}, placed{})
		require.Equal(t, 2, drain(t, bus))
	},
}

// A renewal that is applied after the transaction's snapshot conflicts with the completion. On a
// slow server the second run of the handler would then exceed its timeout.
func TestATransactionalRunWaitsForARenewalInFlight(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	s, proxy := b.storeBehindProxy(t)
	bus := newBusOn(t, s, outbox.BusConfig{})
	subscribe(t, bus, "h", noopHandler[placed], transactionalOpts)
	b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{}, placed{})
	d := b.claimOne(t)
	renewing, release, renewed := make(chan bool, 1), make(chan struct{}), make(chan error, 1)
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command != "update" || m.N > 1 {
			return mongotest.Pass
		}
		renewing <- true
		return mongotest.Hold(release)
	})
	go func() { renewed <- bus.Renew(t.Context(), d) }()
	mongotest.Receive(t, renewing)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, bus.SuspendRenewal(ended, d), context.Canceled, "SuspendRenewal waits for the renewal in flight")
	close(release)
	require.NoError(t, mongotest.Receive(t, renewed))
	require.NoError(t, bus.SuspendRenewal(ended, d), "no renewal is in flight")
}

// blockedBus runs a bus whose handler has started event e, and returns only when it is canceled.
func (b *bundle) blockedBus(t testing.TB, s *outbox.Store) (stop func()) {
	t.Helper()
	bus, begun := newBusOn(t, s, outbox.BusConfig{StopTimeout: time.Millisecond, LeaseFor: time.Hour}), make(chan bool, 1)
	subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
		begun <- true
		<-ctx.Done()
		return ctx.Err()
	}, outbox.SubscribeOptions{})
	b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e"}, placed{})
	stop = startBus(t, bus)
	mongotest.Receive(t, begun)
	return stop
}

func TestReleaseOnStopAllowsForASlowWrite(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	s, sent := b.monitoredStore(t)
	stop := b.blockedBus(t, s)
	sent.Reset()
	stop()
	require.Equal(t, "pending", b.status(t, "h:e"))
	for _, c := range sent.Commands() {
		if c.Name == "update" {
			require.Greater(t, c.TimeLeft, 2*time.Second)
		}
	}
}

// The writes fail immediately here. The sum of their timeouts is how long an unresponsive server would delay
// the stop.
func TestAStopDoesNotWaitLongForAServerThatIsUnavailable(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	var sent mongotest.Commands
	s, proxy := b.storeBehindProxy(t, options.Client().SetMonitor(sent.Monitor()).SetRetryWrites(false))
	stop := b.blockedBus(t, s)
	proxy.OnRequest(mongotest.Always(mongotest.Cut, "update"))
	sent.Reset()
	stop()
	var total time.Duration
	for _, c := range sent.Commands() {
		if c.Name == "update" {
			total += c.TimeLeft
		}
	}
	require.Positive(t, total)
	require.LessOrEqual(t, total, 4*time.Second)
}
