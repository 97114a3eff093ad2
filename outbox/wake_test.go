package outbox_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestBusPolls(t *testing.T) { run(t, busPollTests) }

// pollCounts counts the queries with which a bus looks for due deliveries.
type pollCounts struct {
	ofBus    atomic.Int64 // for all handlers at once
	ofClaims atomic.Int64 // for one handler
}

func (b *bundle) storeWithPollCounts(t *testing.T) (*outbox.Store, *pollCounts) {
	t.Helper()
	counts := new(pollCounts)
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		switch cmd := e.Command; {
		case !cmd.Lookup("pipeline", "0", "$match", "due_at").IsZero(), !cmd.Lookup("sort", "handler").IsZero():
			counts.ofBus.Add(1)
		case !cmd.Lookup("sort", "due_at").IsZero():
			counts.ofClaims.Add(1)
		}
	}}
	return b.newStore(t, b.server.Client(t, options.Client().SetMonitor(monitor))), counts
}

func (c *pollCounts) awaitPollsOfBus(t *testing.T, n int64) {
	t.Helper()
	want := c.ofBus.Load() + n
	eventually(t, func() bool { return c.ofBus.Load() >= want }, "the bus polls")
}

// appendUnannounced stores a due delivery without waking a bus, so that only a poll can find it.
func (b *bundle) appendUnannounced(t *testing.T, id string) {
	t.Helper()
	later := b.clock.Now().Add(24 * time.Hour)
	b.append(t, outbox.Message{ID: id, Type: placed{}.EventType(), Payload: placed{Order: id}, Handlers: []string{"h"}, NotBefore: later})
	edit(t, b.deliveries, "h:"+id, kv("$set", kv("due_at", b.clock.Now())))
}

var busPollTests = tests{
	"IdleSubscriptionsDoNotPoll": func(t *testing.T, b *bundle) {
		subscriptions := mongotest.Scale(t, 200, 20)
		store, polls := b.storeWithPollCounts(t)
		bus := newBusOn(t, store, outbox.BusConfig{PollEvery: 200 * time.Millisecond})
		for i := range subscriptions {
			subscribe(t, bus, fmt.Sprint("h", i), noopHandler[placed], outbox.SubscribeOptions{})
		}
		startBus(t, bus)

		eventually(t, func() bool { return polls.ofClaims.Load() >= int64(subscriptions) }, "each subscription claims at the start")
		polls.awaitPollsOfBus(t, 6)

		require.EqualValues(t, subscriptions, polls.ofClaims.Load())
	},

	"PollsFrequentlyAgainAfterADelivery": func(t *testing.T, b *bundle) {
		store, polls := b.storeWithPollCounts(t)
		got := make(chan string, 1)
		handle := func(_ context.Context, e outbox.Event[placed]) error { got <- e.ID; return nil }
		bus := busWith(t, store, slowPoll, outbox.SubscribeOptions{}, handle)
		startBus(t, bus)
		for polls.ofBus.Load() < 20 { // each poll doubles the interval, which soon is an hour
			before := polls.ofBus.Load()
			bus.PollNow()
			eventually(t, func() bool { return polls.ofBus.Load() > before }, "the bus polls")
		}

		require.NoError(t, store.Transaction(t.Context(), func(ctx context.Context) error {
			return bus.Publish(ctx, outbox.PublishOptions{}, placed{})
		}))
		mongotest.Receive(t, got)
		waitUntilIdle()
		b.appendUnannounced(t, "next")

		require.Equal(t, "next", mongotest.Receive(t, got))
	},

	"PollsDuringASlowRepair": func(t *testing.T, b *bundle) {
		var isRepairDue atomic.Bool
		repairing := make(chan struct{})
		endRepair := make(chan struct{})
		defer close(endRepair)
		hold := sync.OnceFunc(func() { close(repairing); <-endRepair })
		var claims atomic.Int64
		monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if !e.Command.Lookup("sort", "suspect_since").IsZero() {
				hold()
			} else if !e.Command.Lookup("sort", "due_at").IsZero() {
				claims.Add(1)
			}
		}}
		store := b.newStore(t, b.server.Client(t, options.Client().SetMonitor(monitor)))
		store.SetWallClock(func() (now time.Time) {
			if isRepairDue.Load() {
				now = time.Now()
			}
			return now
		})
		handle, started := blockUntilEnd(t)
		startBus(t, busWith(t, store, outbox.BusConfig{PollEvery: 50 * time.Millisecond}, outbox.SubscribeOptions{}, handle))
		eventually(t, func() bool { return claims.Load() > 0 }, "the subscription claims at the start")
		isRepairDue.Store(true)
		mongotest.Receive(t, repairing)

		b.appendUnannounced(t, "e")

		require.Equal(t, "e", mongotest.Receive(t, started).ID)
	},
}
