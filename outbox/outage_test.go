package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// TestOutage simulates a downstream service that is unavailable for days, and worker crashes during the
// outage.
func TestOutage(t *testing.T) { run(t, outageTests) }

// receiver simulates the downstream service that a handler calls.
type receiver struct {
	recorder
	unavailable bool
}

// subscribe adds a handler that calls the receiver, with the default retry policy.
func (r *receiver) subscribe(t testing.TB, bus *outbox.Bus, id string) {
	t.Helper()
	require.NoError(t, outbox.Subscribe(bus, id, failingHandler(&r.recorder, func(int) error {
		if r.unavailable {
			return errors.New("the receiver is away")
		}
		return nil
	}), outbox.SubscribeOptions{Concurrency: 20}))
}

// failHourly drains the bus the given number of times, an hour apart. No delivery may succeed.
func (b *bundle) failHourly(t testing.TB, bus *outbox.Bus, times int) {
	t.Helper()
	for range times {
		require.Zero(t, drain(t, bus))
		b.clock.Advance(time.Hour)
	}
}

// simulateCrashes repeatedly claims the only due delivery, records a started run and lets the lease expire.
func (b *bundle) simulateCrashes(t testing.TB, times int) {
	t.Helper()
	for range times {
		edit(t, b.deliveries, b.claimOne(t).ID, kv("$inc", kv("runs", 1, "deaths", 1)))
		b.clock.Advance(time.Minute)
	}
}

var outageTests = tests{
	"OneDayLosesNothingAndKeepsOrder": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		keys := 1000
		store, log := b.loggingStore(t, b.client)
		bus := newBusOn(t, store, outbox.BusConfig{})
		r := receiver{unavailable: true}
		r.subscribe(t, bus, "h")
		var events []outbox.Message
		want := map[string]string{}
		for i := range 3 * keys {
			key := fmt.Sprint("k-", i%keys)
			events = append(events, outbox.Message{
				ID: fmt.Sprint("e-", i), Type: placed{}.EventType(), Key: key, Handlers: []string{"h"}, Payload: placed{Order: fmt.Sprint(key, " ", i/keys)},
			})
			want[key] += fmt.Sprint(" ", i/keys)
		}
		b.append(t, events...)
		require.Zero(t, drain(t, bus))
		_, err := b.deliveries.UpdateMany(t.Context(), kv("status", "pending"), kv("$set", kv("attempts", 587, "runs", 587))) // about a day's worth of attempts
		require.NoError(t, err)
		b.clock.Advance(24 * time.Hour)
		require.Zero(t, drain(t, bus))
		require.Less(t, strings.Count(log.String(), "\n"), 50)

		r.unavailable, r.got = false, nil
		for range 3 { // a slow machine may lose a lease
			b.clock.Advance(5 * time.Minute)
			drain(t, bus)
		}
		delivered := map[string]string{}
		for _, order := range r.list() {
			var key string
			var n, attempt int
			_, err := fmt.Sscan(order, &key, &n, &attempt)
			require.NoError(t, err)
			if again := fmt.Sprint(" ", n); !strings.HasSuffix(delivered[key], again) {
				delivered[key] += again
			}
		}
		require.Equal(t, want, delivered, "%s", log)
		require.Zero(t, b.stats(t).Dead)
	},

	"OneWeekDeadLettersTheDelivery": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		bus, r := b.newBus(t, outbox.BusConfig{}), receiver{unavailable: true}
		r.subscribe(t, bus, "h")
		b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
		b.failHourly(t, bus, 20)
		b.clock.Advance(7*24*time.Hour - 21*time.Hour)
		b.failHourly(t, bus, 1)
		require.Equal(t, "pending", b.status(t, "h:e"))
		require.Zero(t, drain(t, bus))
		require.Equal(t, "dead", b.status(t, "h:e"))
		require.Equal(t, "the receiver is away", b.doc(t, "h:e").Lookup("last_error").StringValue())

		n, err := b.store.Requeue(t.Context(), "h:e")
		require.NoError(t, err)
		require.Equal(t, 1, n)
		// Older deliveries keep these fields.
		edit(t, b.deliveries, "h:e", kv("$set", kv("deaths", 99, "failing_since", b.clock.Now().Add(-8*24*time.Hour))))
		b.failHourly(t, bus, 20)
		require.Equal(t, "pending", b.status(t, "h:e"), "Requeue resets the retry limits")
	},

	"HandlerErrorResetsTheCrashCount": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		bus, r := b.newBus(t, outbox.BusConfig{}), receiver{unavailable: true}
		r.subscribe(t, bus, "h")
		b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
		for range 3 {
			b.failHourly(t, bus, 20)
			b.simulateCrashes(t, 9)
		}
		r.unavailable = false
		require.Equal(t, 1, drain(t, bus))
	},

	"TenConsecutiveCrashesDeadLetter": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		bus, r := b.newBus(t, outbox.BusConfig{}), receiver{unavailable: true}
		r.subscribe(t, bus, "h")
		b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
		b.failHourly(t, bus, 20)
		calls := r.list() // more than 20 if the jitter has made a retry due at once
		b.simulateCrashes(t, 10)
		require.Zero(t, drain(t, bus))
		require.Equal(t, calls, r.list(), "the handler does not run again")
		require.Equal(t, "attempts exhausted", b.doc(t, "h:e").Lookup("last_error").StringValue())
	},

	"StopDoesNotCountAsACrash": func(t *testing.T, b *bundle) {
		bus, begun := b.newBus(t, outbox.BusConfig{StopTimeout: 100 * time.Millisecond}), make(chan bool, 1)
		require.NoError(t, outbox.Subscribe(bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			if e.Attempt == 1 {
				return mongostore.RetryAfter(0, errNotYet)
			}
			begun <- true
			<-ctx.Done()
			return ctx.Err()
		}, outbox.SubscribeOptions{}))
		b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
		for range 2 {
			ctx, stop := context.WithCancel(t.Context())
			ended := make(chan error, 1)
			go func() { ended <- bus.Run(ctx) }()
			mongotest.Receive(t, begun)
			stop()
			require.NoError(t, mongotest.Receive(t, ended))
			doc := b.doc(t, "h:e")
			require.Equal(t, []int64{1, 0}, []int64{doc.Lookup("runs").AsInt64(), doc.Lookup("deaths").AsInt64()})
		}
	},
}
