package outbox_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// addLatency is a proxy hook that delays each command by 300 ms, and each write by another 2 s.
func addLatency(m *mongotest.Message) mongotest.Action {
	const roundTrip, write = 300 * time.Millisecond, 2 * time.Second
	if slices.Contains([]string{"insert", "update", "delete", "findAndModify", "commitTransaction", "abortTransaction"}, m.Command) {
		return mongotest.Delay(roundTrip + write)
	}
	return mongotest.Delay(roundTrip)
}

// slowBundle has a store with default settings behind a slow proxy. The embedded bundle's own
// store is fast, and prepares and checks the data.
type slowBundle struct {
	*bundle
	slow       *outbox.Store
	slowClient *mongo.Client
	proxy      *mongotest.Proxy
}

func TestASlowServer(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for writes of 2 s")
	var all sync.WaitGroup
	defer all.Wait()
	for name, test := range slowTests {
		all.Go(func() { // the cases only wait, so they share one of the slots that -parallel allows
			t.Run(name, func(t *testing.T) { test(t, newSlowBundle(t)) })
		})
	}
}

func newSlowBundle(t *testing.T) *slowBundle {
	t.Helper()
	b := &slowBundle{bundle: newFreshBundle(t)} // a write that timed out may arrive after the test
	b.proxy = mongotest.NewProxy(t, b.server.Addr(t))
	b.proxy.ShowHousekeeping(true)
	b.proxy.OnRequest(addLatency)
	b.slowClient = b.server.Client(t, b.through(t, b.proxy))
	b.slow = b.newStore(t, b.slowClient)
	return b
}

var slowTests = map[string]func(t *testing.T, b *slowBundle){
	"Publishes": func(t *testing.T, b *slowBundle) {
		bus := newBusOn(t, b.slow, outbox.BusConfig{})
		subscribe(t, bus, "h", nil, outbox.SubscribeOptions{})
		require.NoError(t, b.slow.Transaction(t.Context(), func(ctx context.Context) error {
			return bus.Publish(ctx, outbox.PublishOptions{Key: "k"}, placed{})
		}))
		b.claimOne(t)
	},

	"AbortsATransaction": func(t *testing.T, b *slowBundle) {
		var session bson.RawValue
		require.ErrorIs(t, b.slow.Transaction(t.Context(), func(ctx context.Context) error {
			session = sessionID(ctx)
			return errors.Join(errCallback, insert(ctx, b.slowClient.Database(b.db.Name()).Collection("business"), "b"))
		}), errCallback)
		require.False(t, b.hasOpenTxn(t, session))
	},

	"DoesNotRepeatATransactionForAnotherClientsConflict": func(t *testing.T, b *slowBundle) {
		foreign, runs := mongo.CommandError{Code: 112, Labels: []string{"TransientTransactionError"}}, 0
		err := b.slow.Transaction(t.Context(), func(ctx context.Context) error {
			if runs++; runs > 1 {
				return errCallback
			}
			return errors.Join(foreign, insert(ctx, b.slowClient.Database(b.db.Name()).Collection("business"), "b"))
		})
		require.Error(t, err)
		require.Equal(t, 1, runs)
	},

	"DrainCompletesRetriesAndBuries": func(t *testing.T, b *slowBundle) {
		bus := newBusOn(t, b.slow, outbox.BusConfig{})
		results := map[string]error{"good": nil, "later": errNotYet, "bad": mongostore.Permanent(errNotYet)}
		subscribe(t, bus, "h", func(_ context.Context, e outbox.Event[placed]) error { return results[e.ID] }, outbox.SubscribeOptions{})
		for id := range results {
			b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: id, Key: id}, placed{})
		}
		require.Equal(t, 1, drain(t, bus))
		require.Equal(t, []string{"completed", "pending", "dead"}, []string{b.status(t, "h:good"), b.status(t, "h:later"), b.status(t, "h:bad")})
	},

	"DrainTakesOverExpiredLeases": func(t *testing.T, b *slowBundle) {
		b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{}, orders(3)...)
		require.Len(t, b.claim(t, 3), 3)
		b.clock.Advance(time.Minute)
		bus := newBusOn(t, b.slow, outbox.BusConfig{})
		subscribe(t, bus, "h", noopHandler[placed], outbox.SubscribeOptions{})
		require.Equal(t, 3, drain(t, bus))
	},

	"TakesOverExpiredLeasesWithASmallPool": func(t *testing.T, b *slowBundle) {
		b.createExpiredLeases(t, 12)
		b.append(t, msg("fresh", ""))
		s := b.newStore(t, b.server.Client(t, b.through(t, b.proxy), options.Client().SetMaxPoolSize(2)))
		require.Len(t, claimIDs(t, s, 13), 13)
	},

	"RunServesATransactionalHandler": func(t *testing.T, b *slowBundle) {
		require.NoError(t, insert(t.Context(), b.business(), "c"))
		b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
		bus := newBusOn(t, b.slow, outbox.BusConfig{})
		subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
			_, err := b.slowClient.Database(b.db.Name()).Collection("business").UpdateOne(ctx, kv("_id", "c"), kv("$inc", kv("n", 1)))
			return err
		}, transactionalOpts)
		startBus(t, bus)
		eventually(t, func() bool { return b.status(t, "h:e") == "completed" }, "the delivery is completed")
		require.EqualValues(t, 1, b.counter(t, "c"))
	},

	"AStopWaitsForTheCompletionOfARunningHandler": func(t *testing.T, b *slowBundle) {
		b.proxy.OnRequest(nil)
		ctx, stop := context.WithCancel(t.Context())
		bus := newBusOn(t, b.slow, outbox.BusConfig{})
		subscribe(t, bus, "h", func(context.Context, outbox.Event[placed]) error {
			b.proxy.OnRequest(addLatency)
			stop()
			return nil
		}, outbox.SubscribeOptions{})
		b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e"}, placed{})
		require.NoError(t, bus.Run(ctx))
		require.Equal(t, "completed", b.status(t, "h:e"))
	},

	"BuriesAndRequeues": func(t *testing.T, b *slowBundle) {
		b.append(t, msg("e", "k"))
		require.NoError(t, b.slow.Bury(t.Context(), &outbox.Delivery{ID: "h:e"}, nil))
		n, err := b.slow.Requeue(t.Context(), "h:e")
		require.NoError(t, err)
		require.Equal(t, 1, n)
		require.Equal(t, "pending", b.status(t, "h:e"))
	},

	"ResendsALostCompletion": func(t *testing.T, b *slowBundle) {
		b.append(t, msg("e", ""))
		b.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" && m.N == 1 {
				return mongotest.Cut
			}
			return addLatency(m)
		})
		require.NoError(t, b.slow.Complete(t.Context(), b.claimOne(t)))
	},

	"ResolvesALostReplyToARetry": func(t *testing.T, b *slowBundle) {
		b.append(t, msg("e", ""))
		// With retryable writes, the driver would resend the write until its timeout.
		s := b.newStore(t, b.server.Client(t, b.through(t, b.proxy), options.Client().SetRetryWrites(false)))
		b.proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
		require.NoError(t, s.Retry(t.Context(), b.claimOne(t), 0, nil))
	},
}
