package outbox_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestBusRun(t *testing.T) { run(t, busRunTests) }

// blockingHandler sends each event's Order to started, then blocks until it receives its result.
type blockingHandler struct {
	started chan string
	result  chan error
}

func newBlockingHandler() *blockingHandler {
	return &blockingHandler{started: make(chan string, 1000), result: make(chan error, 1000)}
}

func (h *blockingHandler) handle(_ context.Context, e outbox.Event[placed]) error {
	h.started <- e.Payload.Order
	return <-h.result
}

// slowPoll configures a bus for tests that must not depend on polling.
var slowPoll = outbox.BusConfig{PollEvery: time.Hour}

// unpolledBus returns a bus that, once idle, delivers only when notified.
func (b *bundle) unpolledBus(t *testing.T) *outbox.Bus {
	t.Helper()
	bus := b.newBus(t, outbox.BusConfig{PollEvery: time.Hour, LeaseFor: time.Hour})
	bus.StopPollingWhenIdle()
	return bus
}

// waitUntilIdle waits out the one poll that follows a bus's work. A later poll cannot fail a test.
func waitUntilIdle() { <-time.After(300 * time.Millisecond) }

var busRunTests = tests{
	"IsWokenByALocalPublish": func(t *testing.T, b *bundle) {
		bus := b.unpolledBus(t)
		got := make(chan string, 100)
		subscribe(t, bus, "h", func(_ context.Context, e outbox.Event[placed]) error { got <- e.Payload.Order; return nil }, outbox.SubscribeOptions{})
		startBus(t, bus)
		b.publish(t, bus, outbox.PublishOptions{}, placed{Order: "first"})
		mongotest.Receive(t, got)
		waitUntilIdle()
		for _, key := range []string{"", "k", "k"} {
			b.publish(t, bus, outbox.PublishOptions{Key: key}, placed{Order: "next"})
			mongotest.Receive(t, got)
		}
	},

	"IsWokenByATransactionOfTheDriver": func(t *testing.T, b *bundle) {
		bus := b.unpolledBus(t)
		got := make(chan string, 100)
		handle := func(_ context.Context, e outbox.Event[placed]) error { got <- e.Payload.Order; return nil }
		subscribe(t, bus, "h", handle, outbox.SubscribeOptions{})
		startBus(t, bus)
		session, err := b.client.StartSession()
		require.NoError(t, err)
		defer session.EndSession(context.Background())

		_, err = session.WithTransaction(t.Context(), func(ctx context.Context) (any, error) {
			defer waitUntilIdle()
			return nil, bus.Publish(ctx, outbox.PublishOptions{}, placed{Order: "slow"})
		})

		require.NoError(t, err)
		require.Equal(t, "slow", mongotest.Receive(t, got))
	},

	"IsWokenByTheTransactionOfAnotherStore": func(t *testing.T, b *bundle) { // such as that of a step of flow
		bus := b.unpolledBus(t)
		got := make(chan string, 100)
		handle := func(_ context.Context, e outbox.Event[placed]) error { got <- e.Payload.Order; return nil }
		subscribe(t, bus, "h", handle, outbox.SubscribeOptions{})
		startBus(t, bus)
		b.publish(t, bus, outbox.PublishOptions{}, placed{Order: "first"})
		mongotest.Receive(t, got)
		waitUntilIdle()
		other := b.newStore(t, b.client)
		require.NoError(t, other.Transaction(t.Context(), func(ctx context.Context) error {
			return bus.Publish(ctx, outbox.PublishOptions{Key: "k"}, placed{Order: "next"})
		}))
		require.Equal(t, "next", mongotest.Receive(t, got))
	},

	"IsWokenByALocalRequeue": func(t *testing.T, b *bundle) {
		bus := b.unpolledBus(t)
		got := make(chan int, 100)
		var runs atomic.Int64
		subscribe(t, bus, "h", func(_ context.Context, e outbox.Event[placed]) error {
			got <- e.Attempt
			if runs.Add(1) == 1 {
				return mongostore.Permanent(errNotYet)
			}
			return nil
		}, outbox.SubscribeOptions{})
		startBus(t, bus)
		b.publish(t, bus, outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
		eventually(t, func() bool { return b.status(t, "h:e") == "dead" }, "the delivery is dead-lettered")
		waitUntilIdle()
		_, err := b.store.Requeue(t.Context(), "h:e")
		require.NoError(t, err)
		mongotest.Receive(t, got)
		mongotest.Receive(t, got)
		eventually(t, func() bool { return b.status(t, "h:e") == "completed" }, "the delivery is completed")
	},

	"DeliversEventsPublishedBehindARunningDelivery": func(t *testing.T, b *bundle) {
		bus := b.unpolledBus(t)
		h := newBlockingHandler()
		subscribe(t, bus, "h", h.handle, outbox.SubscribeOptions{})
		startBus(t, bus)
		b.publish(t, bus, outbox.PublishOptions{Key: "k"}, placed{Order: "a"})
		require.Equal(t, "a", mongotest.Receive(t, h.started))
		b.publish(t, bus, outbox.PublishOptions{Key: "k"}, placed{Order: "b"}, placed{Order: "c"})
		waitUntilIdle()
		for range 3 {
			h.result <- nil
		}
		require.Equal(t, "b", mongotest.Receive(t, h.started))
		require.Equal(t, "c", mongotest.Receive(t, h.started))
	},

	"FindsEventsOfOtherStoresWithinPollEvery": func(t *testing.T, b *bundle) {
		bus := b.newBus(t, outbox.BusConfig{PollEvery: 200 * time.Millisecond})
		h := newBlockingHandler()
		subscribe(t, bus, "h", h.handle, outbox.SubscribeOptions{})
		startBus(t, bus)
		other := newBusOn(t, b.newStore(t, b.client), outbox.BusConfig{})
		subscribe(t, other, "h", nil, outbox.SubscribeOptions{})
		<-time.After(500 * time.Millisecond)
		h.result <- nil
		b.publish(t, other, outbox.PublishOptions{}, placed{Order: "a"})
		require.Equal(t, "a", mongotest.Receive(t, h.started))
	},

	"IsWokenWhenAnotherProcessDeadLettersTheBlockingDelivery": func(t *testing.T, b *bundle) {
		bus := b.unpolledBus(t)
		h := newBlockingHandler()
		subscribe(t, bus, "h", h.handle, outbox.SubscribeOptions{})
		startBus(t, bus)
		b.publish(t, bus, outbox.PublishOptions{Key: "k"}, placed{Order: "a"}, placed{Order: "b"})
		require.Equal(t, "a", mongotest.Receive(t, h.started))
		h.result <- mongostore.RetryAfter(time.Hour, errNotYet)
		var stuck []outbox.Delivery
		eventually(t, func() bool { stuck = b.stuck(t, 10); return len(stuck) == 1 && stuck[0].Status == "pending" }, "the first attempt has failed")
		waitUntilIdle()
		require.NoError(t, b.newStore(t, b.server.Client(t)).Bury(t.Context(), &stuck[0], nil))
		require.Equal(t, "b", mongotest.Receive(t, h.started))
		h.result <- nil
	},

	"IsWokenByAPublishOfAnotherProcess": func(t *testing.T, b *bundle) {
		bus := b.unpolledBus(t)
		h := newBlockingHandler()
		subscribe(t, bus, "h", h.handle, outbox.SubscribeOptions{})
		startBus(t, bus)
		store := b.newStore(t, b.server.Client(t))
		other := newBusOn(t, store, outbox.BusConfig{})
		subscribe(t, other, "h", nil, outbox.SubscribeOptions{})
		waitUntilIdle()
		for _, order := range []string{"a", "b"} {
			h.result <- nil
			require.NoError(t, store.Transaction(t.Context(), func(ctx context.Context) error {
				return other.Publish(ctx, outbox.PublishOptions{}, placed{Order: order})
			}))
			require.Equal(t, order, mongotest.Receive(t, h.started))
		}
	},

	"StopsGracefully": func(t *testing.T, b *bundle) {
		var seen recorder
		bus := b.newBus(t, outbox.BusConfig{Observe: seen.observe, StopTimeout: time.Hour})
		h := newBlockingHandler()
		subscribe(t, bus, "h", h.handle, outbox.SubscribeOptions{Concurrency: 1})
		b.publish(t, bus, outbox.PublishOptions{}, orders(8)...)
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- bus.Run(ctx) }()
		mongotest.Receive(t, h.started)
		cancel()
		eventually(t, func() bool { return b.stats(t).Pending == 7 }, "unstarted deliveries are released")
		require.Empty(t, ended, "Run waits for the running handler")
		h.result <- nil
		require.NoError(t, mongotest.Receive(t, ended))
		require.Empty(t, h.started, "no handler starts after cancellation")
		require.EqualValues(t, 1, b.stats(t).Completed)
		for _, d := range allDocs(t, b.deliveries) {
			if d.Lookup("status").StringValue() == "pending" {
				require.Zero(t, d.Lookup("attempts").AsInt64(), "a released delivery has used no attempt")
			}
		}
		require.Empty(t, seen.eventsOf("lease_lost"))
	},

	"HandlerIsCanceledAfterStopTimeout": func(t *testing.T, b *bundle) {
		bus := b.newBus(t, outbox.BusConfig{StopTimeout: 300 * time.Millisecond})
		begun, causes := make(chan bool, 2), make(chan error, 2)
		for id, transactional := range map[string]bool{"plain": false, "transactional": true} {
			subscribe(t, bus, id, func(ctx context.Context, _ outbox.Event[placed]) error {
				begun <- true
				<-ctx.Done()
				causes <- context.Cause(ctx)
				return ctx.Err()
			}, outbox.SubscribeOptions{Transactional: transactional, MaxAttempts: 1})
		}
		b.publish(t, bus, outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- bus.Run(ctx) }()
		mongotest.Receive(t, begun)
		mongotest.Receive(t, begun)
		cancel()
		require.NoError(t, mongotest.Receive(t, ended))
		for range 2 {
			require.NotErrorIs(t, mongotest.Receive(t, causes), mongostore.ErrLeaseLost)
		}
		for _, id := range []string{"plain:e", "transactional:e"} {
			require.Equal(t, "pending", b.status(t, id))
			require.Zero(t, b.doc(t, id).Lookup("attempts").AsInt64(), "a stop does not count as an attempt")
		}
	},

	"LongRunningHandlerKeepsItsLease": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		bus := b.newBus(t, slowPoll)
		h := newBlockingHandler()
		subscribe(t, bus, "h", h.handle, outbox.SubscribeOptions{Concurrency: 1})
		startBus(t, bus)
		b.publish(t, bus, outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
		mongotest.Receive(t, h.started)
		for range 2 {
			until := b.clock.Advance(20 * time.Second)
			eventually(t, func() bool { return b.doc(t, "h:e").Lookup("due_at").Time().After(until.Add(20 * time.Second)) }, "the lease is renewed")
		}
		b.clock.Advance(20 * time.Second)
		require.Empty(t, b.claim(t, 10), "a renewed lease cannot be claimed at its original expiry")
		h.result <- nil
		eventually(t, func() bool { return b.stats(t).Completed == 1 }, "the delivery is completed")
		require.EqualValues(t, 1, b.doc(t, "h:e").Lookup("attempts").AsInt64())
	},

	"TakeoverCancelsTheHandlerWithErrLeaseLost": func(t *testing.T, b *bundle) {
		var seen recorder
		bus := b.newBus(t, outbox.BusConfig{PollEvery: time.Hour, Observe: seen.observe})
		begun, causes := make(chan bool, 1), make(chan error, 1)
		subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
			begun <- true
			<-ctx.Done()
			causes <- context.Cause(ctx)
			return ctx.Err()
		}, outbox.SubscribeOptions{})
		startBus(t, bus)
		b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
		mongotest.Receive(t, begun)
		edit(t, b.deliveries, "h:e", kv("$set", kv("token", "another's")))
		require.ErrorIs(t, mongotest.Receive(t, causes), mongostore.ErrLeaseLost)
		eventually(t, func() bool { return len(seen.eventsOf("lease_lost")) == 1 }, "Observe reports the lost lease")
		require.Equal(t, "processing", b.status(t, "h:e"))
	},

	"PurgesOnSchedule": func(t *testing.T, b *bundle) {
		for name, c := range map[string]struct {
			cfg  outbox.BusConfig
			left []string
		}{
			"by default":         {outbox.BusConfig{}, []string{"dead", "new"}},
			"completed and dead": {outbox.BusConfig{KeepDead: time.Hour}, []string{"new"}},
			"dead only":          {outbox.BusConfig{KeepCompleted: -1, KeepDead: time.Hour}, []string{"done", "new"}},
			"longer retention":   {outbox.BusConfig{KeepCompleted: 9 * 24 * time.Hour}, []string{"dead", "done", "new"}},
			"disabled":           {outbox.BusConfig{KeepCompleted: -1, KeepDead: -1}, []string{"dead", "done", "new"}},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				b := newBundle(t)
				c.cfg.PurgeEvery = 50 * time.Millisecond
				store, sent := b.monitoredStore(t)
				bus := newBusOn(t, store, c.cfg)
				subscribe(t, bus, "h", noopHandler[placed], outbox.SubscribeOptions{})
				b.append(t, msg("done", ""), msg("dead", ""))
				for _, d := range b.claim(t, 10) {
					if d.Message.ID == "done" {
						b.complete(t, d)
					} else {
						require.NoError(t, b.store.Bury(t.Context(), d, nil))
					}
				}
				b.clock.Advance(8 * 24 * time.Hour)
				b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "new"}, placed{})
				startBus(t, bus)
				if len(c.left) < 3 {
					eventually(t, func() bool { return len(idsIn(t, b.events)) == len(c.left) }, "old deliveries are purged")
				} else {
					<-time.After(500 * time.Millisecond)
				}
				require.Equal(t, c.left, idsIn(t, b.events))
				if c.cfg.KeepCompleted < 0 && c.cfg.KeepDead < 0 {
					for _, command := range sent.Commands() {
						require.Zero(t, command.Body.Lookup("filter", "finished_at").Type, "a disabled purge sends no query")
					}
				}
			})
		}
	},

	"LogsMissingIndexesIfSetupWasNotCalled": func(t *testing.T, b *bundle) {
		err := b.deliveries.Indexes().DropOne(t.Context(), "claim")
		require.NoError(t, err)
		store, log := b.loggingStore(t, b.client)
		bus := newBusOn(t, store, outbox.BusConfig{})
		stop := startBus(t, bus)
		eventually(t, func() bool { return strings.Contains(log.String(), "call Store.Setup") }, "a warning is logged")
		stop()
		require.Contains(t, log.String(), "missing=[claim]")
		require.NoError(t, b.store.Setup(t.Context()))
		store, log = b.loggingStore(t, b.client)
		startBus(t, newBusOn(t, store, outbox.BusConfig{}))()
		require.NotContains(t, log.String(), "Setup")
	},

	"ObserveReceivesEachEvent": func(t *testing.T, b *bundle) {
		var seen recorder
		bus := b.newBus(t, outbox.BusConfig{Observe: seen.observe})
		subscribe(t, bus, "h", func(_ context.Context, e outbox.Event[placed]) error {
			<-time.After(2 * time.Millisecond)
			switch {
			case e.ID == "bad":
				return mongostore.Permanent(errNotYet)
			case e.Attempt == 1:
				return errNotYet
			}
			return nil
		}, outbox.SubscribeOptions{})
		b.publish(t, bus, outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
		b.publish(t, bus, outbox.PublishOptions{ID: "bad", Key: "other"}, placed{})
		drain(t, bus)
		b.clock.Advance(time.Second)
		drain(t, bus)
		for what, want := range map[string][]mongostore.RelayEvent{
			"claimed":   {{ID: "h:bad", Key: "other", Attempt: 1}, {ID: "h:e", Key: "k", Attempt: 1}, {ID: "h:e", Key: "k", Attempt: 2}},
			"retried":   {{ID: "h:e", Key: "k", Attempt: 1}},
			"buried":    {{ID: "h:bad", Key: "other", Attempt: 1}},
			"delivered": {{ID: "h:e", Key: "k", Attempt: 2}},
		} {
			got := seen.eventsOf(what)
			for i, e := range got {
				require.Equal(t, "h", e.Handler)
				require.Equal(t, what == "claimed", e.Duration == 0)
				require.Equal(t, what == "retried" || what == "buried", e.Err != nil)
				got[i] = mongostore.RelayEvent{ID: e.ID, Key: e.Key, Attempt: e.Attempt}
			}
			require.ElementsMatch(t, want, got, what)
		}
	},

	"IdleBusSendsAtMostThreeCommandsPerSecond": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "waits for seconds")
		var sent mongotest.Commands
		store := b.newStore(t, b.server.Client(t, options.Client().SetMonitor(sent.Monitor())))
		bus := newBusOn(t, store, outbox.BusConfig{})
		for _, id := range []string{"a", "b", "c", "d", "e"} {
			subscribe(t, bus, id, noopHandler[placed], outbox.SubscribeOptions{})
		}
		startBus(t, bus)
		<-time.After(9 * time.Second) // until the poll interval has backed off
		began := time.Now()
		sent.Reset()
		<-time.After(10 * time.Second) // long enough that one extra poll does not matter
		asked, elapsed := sent.Names(), time.Since(began)
		require.LessOrEqual(t, float64(len(asked)), 3*elapsed.Seconds(), "%v in %s", asked, elapsed)
		require.NotEmpty(t, sent.Names())
	},
}
