package outbox_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestHungHandlers(t *testing.T) { run(t, hungHandlerTests) }

// hungBus is a running bus whose handler is blocked on the delivery with the given id.
type hungBus struct {
	*bundle
	log     *mongotest.LogBuffer
	id      string
	unblock func()
}

func startHungBus(t *testing.T, b *bundle, stuckAfter time.Duration) *hungBus {
	t.Helper()
	entered, blocked := make(chan string, 10), make(chan struct{})
	store, log := b.loggingStore(t, b.client)
	bus := newBusOn(t, store, outbox.BusConfig{LeaseFor: shortLease, PollEvery: time.Hour})
	bus.StopPollingWhenIdle()
	subscribe(t, bus, "h", func(_ context.Context, e outbox.Event[placed]) error {
		entered <- "h:" + e.ID
		<-blocked
		return nil
	}, outbox.SubscribeOptions{Concurrency: 1, StuckAfter: stuckAfter})
	b.publish(t, bus, outbox.PublishOptions{}, orders(1)...)
	startBus(t, bus)
	h := &hungBus{bundle: b, log: log, unblock: sync.OnceFunc(func() { close(blocked) })}
	t.Cleanup(h.unblock)
	h.id = mongotest.Receive(t, entered)
	return h
}

// advance moves the clock, and waits for the next renewal of the lease.
func (h *hungBus) advance(t *testing.T, by time.Duration) {
	t.Helper()
	until := h.clock.Advance(by).Add(shortLease)
	eventually(t, func() bool { return h.doc(t, h.id).Lookup("due_at").Time().Equal(until) }, "the lease is renewed")
}

// requireUnreportedAfter advances the clock and checks that the handler is not reported as stuck. It waits
// for two renewals, so that the first has taken effect.
func (h *hungBus) requireUnreportedAfter(t *testing.T, elapsed time.Duration) {
	t.Helper()
	h.advance(t, elapsed-time.Second)
	h.advance(t, time.Second)
	h.requireNothingStuck(t)
	require.NotContains(t, h.log.String(), h.id)
}

var hungHandlerTests = tests{
	"AreReportedByDefault": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		began := b.clock.Now()
		h := startHungBus(t, b, 0)
		h.requireUnreportedAfter(t, 5*time.Minute-time.Second)
		h.advance(t, time.Second)
		eventually(t, func() bool { return b.stats(t).LongRunning == 1 }, "the attempt is reported")
		b.requireStuck(t, time.Time{}, began)

		h.unblock()
		eventually(t, func() bool { return b.stats(t).Completed == 1 }, "the delivery is completed")
		b.requireNothingStuck(t)
		require.Contains(t, h.log.String(), h.id)
	},

	"AreNotReportedWithANegativeStuckAfter": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		startHungBus(t, b, -1).requireUnreportedAfter(t, 6*time.Hour)
	},
}
