package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// countByKind counts commands by their name and collection. Queries for due deliveries count as "poll".
func countByKind(sent *mongotest.Commands) map[string]int {
	counts := map[string]int{}
	for _, c := range sent.Commands() {
		collection, _ := c.Body.Lookup(c.Name).StringValueOK()
		kind := c.Name + " " + collection
		if c.Body.Lookup("filter", "due_at").Type != 0 || c.Body.Lookup("pipeline", "0", "$match", "due_at").Type != 0 {
			kind = "poll"
		}
		counts[kind]++
	}
	return counts
}

// runUntilDelivered runs a bus with the handler "h" until it has completed n deliveries.
func runUntilDelivered(
	t *testing.T, s *outbox.Store, n int, h func(context.Context, outbox.Event[placed]) error, opts outbox.SubscribeOptions,
) {
	t.Helper()
	delivered := make(chan struct{}, n)
	bus := newBusOn(t, s, outbox.BusConfig{Observe: func(e mongostore.RelayEvent) {
		if e.What == "delivered" {
			delivered <- struct{}{}
		}
	}})
	subscribe(t, bus, "h", h, opts)
	defer startBus(t, bus)()
	for range n {
		mongotest.Receive(t, delivered)
	}
}

func TestBacklogOfOneKeyTakesThreeCommandsPerEvent(t *testing.T) {
	t.Parallel()
	events := mongotest.Scale(t, 200, 20)
	// On a slow machine, polls take deliveries before their handovers. That adds commands and nothing saves any, so the test tries again.
	deadline := time.Now().Add(mongotest.Timeout)
	for !drainsBacklogWithFewCommands(t, events) {
		require.True(t, time.Now().Before(deadline), "every trial has needed too many commands")
	}
}

func drainsBacklogWithFewCommands(t *testing.T, events int) bool {
	b := newBundle(t)
	b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{Key: "k"}, orders(events)...)
	s, sent := b.monitoredStore(t)
	var seen recorder
	began := time.Now()

	runUntilDelivered(t, s, events, seen.handle, outbox.SubscribeOptions{})

	counts := countByKind(sent)
	t.Logf("%d commands for %d events: %v", len(sent.Names()), events, counts)
	for i, order := range seen.list() {
		require.Equal(t, fmt.Sprint(i), order)
	}
	if b.server.IsSharded() {
		return true
	}
	require.Less(t, counts["poll"], 10+int(time.Since(began)/(10*time.Millisecond)), "polls follow the time, not the events")
	// The margin is for the first event, and for races with polls.
	return max(counts["update outbox_deliveries"], counts["aggregate outbox_deliveries"], counts["find outbox_events"]) < events*3/2
}

// runBacklog publishes n events with the key "k", and runs a bus on s whose handler calls atFirst for the first of them. It returns once
// the first delivery is completed.
func (b *bundle) runBacklog(t *testing.T, s *outbox.Store, n int, atFirst func()) (seen *recorder, stop func()) {
	t.Helper()
	b.publishNumbered(t, "k", n)
	seen = new(recorder)
	bus := newBusOn(t, s, outbox.BusConfig{Observe: seen.observe})
	once := sync.OnceFunc(atFirst)
	subscribe(t, bus, "h", func(_ context.Context, e outbox.Event[placed]) error {
		once()
		seen.add(fmt.Sprintf("%s/%d", e.ID, e.Attempt))
		return nil
	}, outbox.SubscribeOptions{})
	stop = startBus(t, bus)
	eventually(t, func() bool { return len(seen.eventsOf("delivered")) > 0 }, "the first event is delivered")
	return seen, stop
}

// publishNumbered publishes n events with the key, and the IDs key-0, key-1 and so on.
func (b *bundle) publishNumbered(t *testing.T, key string, n int) {
	t.Helper()
	all := msgs(key, key, n)
	for i := range all {
		all[i].Type = "placed"
		all[i].Payload = placed{N: i}
	}
	b.append(t, all...)
}

func requireHandled(t *testing.T, seen *recorder, want ...string) {
	t.Helper()
	eventually(t, func() bool { return len(seen.eventsOf("delivered")) >= len(want) }, "the events are delivered")
	require.Equal(t, want, seen.list())
}

// isHandover reports whether m finishes one delivery and leases another.
func isHandover(m *mongotest.Message) bool {
	return m.Request.Lookup("updates", "2", "u", "$set", "token").Type != 0
}

func TestHandover(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	run(t, handoverTests)
}

var handoverTests = tests{
	"SurvivesAFailedCommand": func(t *testing.T, b *bundle) {
		s, proxy := b.storeBehindProxy(t)
		var requests atomic.Int64
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if isHandover(m) && requests.Add(1) <= 2 {
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		seen, _ := b.runBacklog(t, s, 4, func() {})
		requireHandled(t, seen, "k-0/1", "k-1/1", "k-2/1", "k-3/1")
		require.Equal(t, !b.server.IsSharded(), requests.Load() > 0, "there are handovers, except behind a router")
	},
	"SurvivesLostReplies": func(t *testing.T, b *bundle) {
		s, proxy := b.storeBehindProxy(t)
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if isHandover(m) {
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		seen, _ := b.runBacklog(t, s, 4, func() {})
		requireHandled(t, seen, "k-0/1", "k-1/1", "k-2/1", "k-3/1")
		require.Empty(t, seen.eventsOf("lease_lost"))
	},
	"LetsARequeuedDeliveryGoFirst": func(t *testing.T, b *bundle) {
		b.append(t, outbox.Message{ID: "dead", Type: "placed", Key: "k", Payload: placed{}, Handlers: []string{"h"}})
		require.NoError(t, b.store.Bury(t.Context(), b.claimOne(t), errors.New("no")))
		var err error
		seen, _ := b.runBacklog(t, b.store, 2, func() { _, err = b.store.Requeue(t.Context(), "h:dead") })
		requireHandled(t, seen, "k-0/1", "dead/1", "k-1/1")
		require.NoError(t, err)
	},
	"DeadLettersADamagedSuccessor": func(t *testing.T, b *bundle) {
		var err error
		seen, _ := b.runBacklog(t, b.store, 3, func() {
			_, err = b.deliveries.UpdateByID(t.Context(), "h:k-1", kv("$set", kv("event_id", "k-0")))
		})
		requireHandled(t, seen, "k-0/1", "k-2/1")
		require.NoError(t, err)
		require.Contains(t, b.doc(t, "h:k-1").Lookup("last_error").StringValue(), "_id is not made of handler and event_id")
	},
	"StopsAtAPause": func(t *testing.T, b *bundle) {
		s, _ := b.monitoredStore(t)
		var err error
		seen, stop := b.runBacklog(t, s, 2, func() {
			_, err = b.store.PauseHandler(t.Context(), "h", "test")
			b.clock.Advance(time.Second)
		})
		eventually(t, func() bool { return b.status(t, "h:k-1") == "pending" }, "the next delivery is given back")
		stop()
		require.NoError(t, err)
		require.Equal(t, []string{"k-0/1"}, seen.list())
		require.Zero(t, b.doc(t, "h:k-1").Lookup("attempts").AsInt64())
	},
	"DoesNotOvertakeAnotherWorker": func(t *testing.T, b *bundle) {
		b.publishNumbered(t, "k", 2)
		var seen recorder
		bus := b.newBus(t, outbox.BusConfig{Observe: seen.observe})
		subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			seen.add(e.ID)
			_, err := b.deliveries.UpdateByID(ctx, "h:"+e.ID, kv("$set", kv("token", "of another worker")))
			return err
		}, outbox.SubscribeOptions{})
		stop := startBus(t, bus)
		eventually(t, func() bool { return len(seen.eventsOf("lease_lost")) > 0 }, "the loss is noticed")
		stop()
		require.Equal(t, []string{"k-0"}, seen.list())
		require.Len(t, seen.eventsOf("claimed"), 1)
		require.Zero(t, b.doc(t, "h:k-1").Lookup("attempts").AsInt64())
	},
	"LeavesNoLeaseAfterAStop": func(t *testing.T, b *bundle) {
		b.publishNumbered(t, "k", 2)
		s, proxy := b.storeBehindProxy(t)
		ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
		defer cancel()
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if m.Request.Lookup("updates", "0", "u", "0", "$set", "active_lane").Type != 0 { // the command that finishes k-0
				cancel()
			}
			return mongotest.Pass
		})
		bus := newBusOn(t, s, outbox.BusConfig{})
		subscribe(t, bus, "h", noopHandler[placed], outbox.SubscribeOptions{})
		require.NoError(t, bus.Run(ctx))
		require.Equal(t, "completed", b.status(t, "h:k-0"))
		require.Equal(t, "pending", b.status(t, "h:k-1"))
		require.Zero(t, b.doc(t, "h:k-1").Lookup("attempts").AsInt64())
	},
	"SharesASingleWorkerWithOtherKeys": func(t *testing.T, b *bundle) {
		const backlog = 100
		b.publishNumbered(t, "busy", backlog)
		other := b.publisher(t, "h")
		handledBefore := make(chan int, 1)
		var handled atomic.Int64
		s := b.newStore(t, b.client) // the publisher's store does not wake this one's handler directly
		bus := newBusOn(t, s, outbox.BusConfig{})
		subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			if e.Key == "other" {
				handledBefore <- int(handled.Load())
				return nil
			}
			if handled.Add(1) == 3 {
				return b.tryPublish(ctx, other, outbox.PublishOptions{Key: "other"}, placed{})
			}
			time.Sleep(20 * time.Millisecond) // makes the backlog outlast many polls on any machine
			return nil
		}, outbox.SubscribeOptions{Concurrency: 1})
		startBus(t, bus)
		require.Less(t, mongotest.Receive(t, handledBefore), backlog)
	},
}
