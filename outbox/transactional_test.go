package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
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

func TestTransactionalHandlers(t *testing.T) { run(t, transactionalTests) }

var transactionalOpts = outbox.SubscribeOptions{Transactional: true}

// increment adds one to the counter in a business document.
func (b *bundle) increment(ctx context.Context, id string) error {
	_, err := b.business().UpdateOne(ctx, kv("_id", id), kv("$inc", kv("n", 1)))
	return err
}

// counter returns the value that increment maintains.
func (b *bundle) counter(t testing.TB, id string) int64 {
	t.Helper()
	doc, err := b.business().FindOne(t.Context(), kv("_id", id)).Raw()
	require.NoError(t, err)
	n, _ := doc.Lookup("n").AsInt64OK()
	return n
}

var transactionalTests = tests{
	"WritesAndCompletionAreAtomic": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "c"))
		bus := b.newBus(t, outbox.BusConfig{})
		subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			if err := b.increment(ctx, "c"); err != nil {
				return err
			}
			require.Equal(t, "processing", b.status(t, "h:"+e.ID))
			require.Zero(t, b.counter(t, "c"), "writes are invisible before the commit")
			if e.Attempt == 1 {
				return errNotYet
			}
			return nil
		}, transactionalOpts)
		b.publish(t, bus, outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
		require.Zero(t, drain(t, bus))
		require.Zero(t, b.counter(t, "c"))
		require.Equal(t, "pending", b.status(t, "h:e"))
		b.clock.Advance(time.Second)
		require.Equal(t, 1, drain(t, bus))
		require.EqualValues(t, 1, b.counter(t, "c"))
		require.Equal(t, "completed", b.status(t, "h:e"))
	},

	"TheCompletionIsInTheHandlersTransaction": func(t *testing.T, b *bundle) {
		store, sent := b.monitoredStore(t)
		bus := newBusOn(t, store, outbox.BusConfig{})
		subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
			require.True(t, mongo.SessionFromContext(ctx).TransactionRunning())
			sent.Reset()
			return nil
		}, transactionalOpts)
		b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{Key: "k"}, orders(2)...)
		require.Equal(t, 2, drain(t, bus))
		finished := 0
		for _, c := range sent.Commands() {
			if c.Body.Lookup("updates", "0", "u", "$set", "finished_at").Type != 0 {
				finished++
				require.NotZero(t, c.Body.Lookup("autocommit").Type)
			}
		}
		require.Equal(t, 1, finished)
	},

	"LeaseLostBeforeTheSnapshotCommitsNothing": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "c"))
		var seen recorder
		bus := b.newBus(t, outbox.BusConfig{Observe: seen.observe})
		var taken bson.Raw
		subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			if taken == nil { // the takeover precedes the transaction's snapshot
				edit(t, b.deliveries, "h:e", kv("$set", kv("token", "another's")))
				taken = b.doc(t, "h:e")
			}
			return b.increment(ctx, "c")
		}, transactionalOpts)
		b.publish(t, bus, outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
		require.Zero(t, drain(t, bus))
		require.Zero(t, b.counter(t, "c"))
		require.Equal(t, taken, b.doc(t, "h:e"))
		lost := seen.eventsOf("lease_lost")
		require.Len(t, lost, 1)
		require.ErrorIs(t, lost[0].Err, mongostore.ErrLeaseLost)
		require.Empty(t, seen.eventsOf("retried"))
	},

	"LeaseLostAfterTheSnapshotCommitsNothing": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "c"))
		bus := b.newBus(t, outbox.BusConfig{})
		runs := 0
		subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			if err := b.increment(ctx, "c"); err != nil {
				return err
			}
			if runs++; runs == 1 {
				edit(t, b.deliveries, "h:e", kv("$set", kv("token", "another's")))
			}
			return nil
		}, transactionalOpts)
		b.publish(t, bus, outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
		require.Zero(t, drain(t, bus))
		require.Zero(t, b.counter(t, "c"))
		require.Equal(t, "processing", b.status(t, "h:e"))
	},

	"AConflictRunsTheHandlerAgainWithinTheAttempt": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "c"))
		bus := b.newBus(t, outbox.BusConfig{})
		var got recorder
		subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			got.add(fmt.Sprint(e.Attempt))
			if _, err := b.business().CountDocuments(ctx, bson.D{}); err != nil {
				return err
			}
			if len(got.list()) == 1 {
				require.NoError(t, b.increment(t.Context(), "c"))
			}
			return b.increment(ctx, "c")
		}, outbox.SubscribeOptions{Transactional: true, MaxAttempts: 1})
		b.publish(t, bus, outbox.PublishOptions{}, placed{})
		require.Equal(t, 1, drain(t, bus))
		require.Equal(t, []string{"1", "1"}, got.list())
		require.EqualValues(t, 2, b.counter(t, "c"))
	},

	"ConcurrentHandlersOfOneDocumentAllCommit": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "c"))
		bus := b.newBus(t, outbox.BusConfig{})
		subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error { return b.increment(ctx, "c") },
			outbox.SubscribeOptions{Transactional: true, Concurrency: 8})
		b.publish(t, bus, outbox.PublishOptions{}, orders(40)...)
		require.Equal(t, 40, drain(t, bus))
		require.EqualValues(t, 40, b.counter(t, "c"))
	},

	"PublishJoinsTheHandlersTransaction": func(t *testing.T, b *bundle) {
		bus := b.newBus(t, outbox.BusConfig{})
		var got recorder
		subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			err := bus.Publish(ctx, outbox.PublishOptions{ID: e.ID + "+", Key: e.Key}, &shipped{Order: "s"})
			if err == nil && e.Attempt == 1 {
				err = errNotYet
			}
			return err
		}, transactionalOpts)
		require.NoError(t, outbox.Subscribe(bus, "s", func(_ context.Context, e outbox.Event[*shipped]) error { got.add(e.ID); return nil }, outbox.SubscribeOptions{}))
		b.publish(t, bus, outbox.PublishOptions{ID: "e", Key: "k"}, placed{})
		require.Zero(t, drain(t, bus))
		require.Equal(t, []string{"e"}, idsIn(t, b.events), "the failed attempt published nothing")
		b.clock.Advance(time.Second)
		require.Equal(t, 2, drain(t, bus))
		require.Equal(t, []string{"e+"}, got.list())
	},

	"ServerErrorIsAFailedAttempt": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "c"))
		bus := b.newBus(t, outbox.BusConfig{})
		subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			if e.Attempt == 1 {
				return insert(ctx, b.business(), "c") // a duplicate: the server aborts the transaction
			}
			return nil
		}, transactionalOpts)
		b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
		require.Zero(t, drain(t, bus))
		require.Contains(t, b.doc(t, "h:e").Lookup("last_error").StringValue(), "E11000")
		b.clock.Advance(time.Second)
		require.Equal(t, 1, drain(t, bus))
	},

	"PermanentErrorDeadLettersAndWritesNothing": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "c"))
		bus := b.newBus(t, outbox.BusConfig{})
		subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
			return errors.Join(b.increment(ctx, "c"), mongostore.Permanent(errNotYet))
		}, transactionalOpts)
		b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
		require.Zero(t, drain(t, bus))
		require.Equal(t, "dead", b.status(t, "h:e"))
		require.Zero(t, b.counter(t, "c"))
	},

	"TheLeaseIsNotRenewedDuringARun": func(t *testing.T, b *bundle) {
		var sent mongotest.Commands
		store := b.newStore(t, b.server.Client(t, options.Client().SetMonitor(sent.Monitor())))
		bus := newBusOn(t, store, slowPoll)
		h := newBlockingHandler()
		var runs atomic.Int64
		subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
			runs.Add(1)
			return h.handle(ctx, e)
		}, outbox.SubscribeOptions{Transactional: true, Concurrency: 1, Timeout: time.Minute})
		b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e"}, placed{})
		startBus(t, bus)
		mongotest.Receive(t, h.started)
		until := b.doc(t, "h:e").Lookup("due_at").Time()
		require.GreaterOrEqual(t, until.Sub(b.clock.Now()), time.Minute, "the lease outlasts the handler's timeout")
		sent.Reset()
		<-time.After(8500 * time.Millisecond) // longer than the renewal interval
		for _, c := range sent.Commands() {
			require.Zero(t, c.Body.Lookup("updates", "0", "u", "$max").Type, "%v", c)
		}
		require.Equal(t, until, b.doc(t, "h:e").Lookup("due_at").Time())
		h.result <- nil
		eventually(t, func() bool { return b.status(t, "h:e") == "completed" }, "the delivery is completed")
		require.EqualValues(t, 1, runs.Load())
	},

	"LostCommitReplyAppliesTheEffectOnce": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "c"))
		store, proxy := b.storeBehindProxy(t)
		var seen recorder
		bus := newBusOn(t, store, outbox.BusConfig{Observe: seen.observe})
		subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
			_, err := mongo.SessionFromContext(ctx).Client().Database(b.db.Name()).Collection("business").UpdateOne(ctx, kv("_id", "c"), kv("$inc", kv("n", 1)))
			return err
		}, transactionalOpts)
		b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e"}, placed{})
		proxy.OnReply(mongotest.Once(mongotest.Cut, "commitTransaction"))
		require.Equal(t, 1, mongotest.DrainDespiteCut(t, bus.Drain))
		require.EqualValues(t, 1, b.counter(t, "c"))
		require.Len(t, seen.eventsOf("delivered"), 1)
	},

	"SuccessorIsHandledImmediately": func(t *testing.T, b *bundle) {
		bus := b.unpolledBus(t)
		h := newBlockingHandler()
		subscribe(t, bus, "h", h.handle, transactionalOpts)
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
}
