package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// longNames returns n distinct names of maximum length.
func longNames(prefix string, n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = maxLenName(fmt.Sprintf("%s%05d", prefix, i))
	}
	return names
}

// shortNames returns n short handler IDs. With a long key or event ID they form long key queue names and delivery
// IDs.
func shortNames(n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = fmt.Sprint("h", i)
	}
	return names
}

// Under the race detector on a busy machine, a large call outlasts the default limits of a test and of a transaction.
const largeCallTimeout = 10 * time.Minute

var longTransactions = []string{"--setParameter", fmt.Sprint("transactionLifetimeLimitSeconds=", largeCallTimeout.Seconds())}

// TestCallsLargerThan16MiB passes more than 16 MiB of valid names to each method. The cases run sequentially
// on one server with a large cache.
func TestCallsLargerThan16MiB(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores about 150 MB")
	client := mongotest.Start(t, mongotest.Options{ReplicaSet: true, CacheGB: 2, Args: longTransactions}).Client()
	for name, test := range sizeTests {
		t.Run(name, func(t *testing.T) { //nolint:paralleltest // the cases share the server's cache
			b := bundleIn(t, client, name)
			b.store.SetOpTimeout(largeCallTimeout)
			defer func() { require.NoError(t, b.db.Drop(t.Context())) }()
			for _, coll := range []*mongo.Collection{b.events, b.deliveries, b.keys} { // no Setup, because indexing long names is slow
				require.NoError(t, b.db.CreateCollection(t.Context(), coll.Name()))
			}
			ctx, cancel := context.WithTimeout(t.Context(), largeCallTimeout)
			defer cancel()
			test(ctx, t, b)
		})
	}
}

// claimAll leases n deliveries of the handlers.
func (b *bundle) claimAll(ctx context.Context, t *testing.T, n int, handlers ...string) []*outbox.Delivery {
	t.Helper()
	ds, err := b.store.Claim(ctx, outbox.ClaimOptions{Handlers: handlers, Limit: n})
	require.NoError(t, err)
	require.Len(t, ds, n)
	return ds
}

var sizeTests = map[string]func(ctx context.Context, t *testing.T, b *bundle){
	"List": func(ctx context.Context, t *testing.T, b *bundle) {
		const n = 8300
		ids := longNames("e", n)
		require.NoError(t, appendInTxn(ctx, b.store, msg(ids[0], ""), msg(ids[n-1], "")))
		var docs []any // deliveries without events; List still queries for their events
		for _, id := range ids[1 : n-1] {
			docs = append(docs, kv("_id", "h:"+id, "event_id", id, "status", "completed"))
		}
		_, err := b.deliveries.InsertMany(ctx, docs)
		require.NoError(t, err)
		page, err := b.store.List(ctx, outbox.ListOptions{Limit: 10_000})
		require.NoError(t, err)
		require.Len(t, page.Items, n)
		require.Empty(t, page.Items[0].LastError)
		require.Empty(t, page.Items[n-1].LastError)
	},

	"Purge": func(ctx context.Context, t *testing.T, b *bundle) {
		id := maxLenName("e")
		require.NoError(t, appendInTxn(ctx, b.store, msg(id, "", "g", "h")))
		edit(t, b.events, id, kv("$set", kv("handlers", append(shortNames(8300), "h", "g")))) // as if the other handlers' deliveries were purged
		require.NoError(t, b.store.Complete(ctx, b.claimAll(ctx, t, 1, "h")...))
		b.clock.Advance(time.Second)
		purged, err := b.store.Purge(ctx, b.purgeOptions("completed"))
		require.NoError(t, err)
		require.EqualValues(t, 1, purged)
		require.EqualValues(t, 1, b.count(t, b.events), "the last of its handlers still has a delivery")
	},

	"AppendForManyHandlers": func(_ context.Context, t *testing.T, b *bundle) {
		handlers := shortNames(8300)
		b.append(t, msg("e", maxLenName("k")))
		edit(t, b.events, "e", kv("$set", kv("handlers", handlers[1:]))) // all key queues are read, but only one is written
		ctx, sess := b.begin(t)
		require.NoError(t, b.store.Append(ctx, msg("e", maxLenName("k"), handlers...)))
		require.NoError(t, sess.CommitTransaction(ctx))
		require.Equal(t, "pending", b.status(t, handlers[0]+":e"))
	},

	"CompleteInATransaction": func(ctx context.Context, t *testing.T, b *bundle) {
		const n = 4200
		var held []*outbox.Delivery
		var docs []any // only the fields that a completion reads, which is much faster than publishing
		for _, name := range longNames("e", n) {
			id, keyQueue := maxLenName("h")+":"+name, maxLenName("h")+":"+name[:8]
			held = append(held, &outbox.Delivery{ID: id, Token: "t"})
			docs = append(docs, kv("_id", id, "sequence", 1, "status", "processing", "token", "t", "active_lane", keyQueue),
				kv("_id", id[:len(id)-1]+"y", "sequence", 2, "status", "waiting", "waiting_lane", keyQueue))
		}
		_, err := b.deliveries.InsertMany(ctx, docs)
		require.NoError(t, err)
		require.NoError(t, b.store.Transaction(ctx, func(ctx context.Context) error { return b.store.Complete(ctx, held...) }))
		for _, status := range []string{"completed", "pending"} {
			count, err := b.deliveries.CountDocuments(ctx, kv("status", status))
			require.NoError(t, err)
			require.EqualValues(t, n, count, status)
		}
	},

	"ClaimForManyHandlers": func(ctx context.Context, t *testing.T, b *bundle) {
		handlers := longNames("h", 8300)
		for i, h := range []string{handlers[8299], handlers[0], handlers[4000]} {
			b.append(t, msg(fmt.Sprint(i), "", h))
			b.clock.Advance(time.Second)
		}
		ds := b.claimAll(ctx, t, 2, handlers...)
		require.Equal(t, []string{"0", "1"}, []string{ds[0].Message.ID, ds[1].Message.ID}, "the oldest due deliveries come first")
	},

	"TheLargestEvents": func(ctx context.Context, t *testing.T, b *bundle) {
		const n = 3 // more than fit in one wire message
		var large []outbox.Message
		for _, id := range longNames("e", n) {
			large = append(large, maxSizeMessage(id))
		}
		require.NoError(t, appendInTxn(ctx, b.store, large...))
		require.NoError(t, appendInTxn(ctx, b.store, large...))
		cause := errors.New(strings.Repeat("x", 5000))
		ds := b.claimAll(ctx, t, n, "h")
		require.NoError(t, b.store.Retry(ctx, ds[0], 0, cause)) // retry only one delivery, because each claim reads its event again
		require.NoError(t, b.store.Bury(ctx, b.claimAll(ctx, t, 1, "h")[0], cause))
		require.Equal(t, 1, b.requeue(t, ds[0].ID))
		require.NoError(t, b.store.Complete(ctx, append(b.claimAll(ctx, t, 1, "h"), ds[1:]...)...))
		require.EqualValues(t, n, b.purgeEverything(t))
	},

	"AddingHandlersPastTheSizeLimitIsRejected": func(ctx context.Context, t *testing.T, b *bundle) {
		first, more := msg("e", ""), msg("e", "")
		require.NoError(t, appendInTxn(ctx, b.store, first))
		edit(t, b.events, "e", kv("$set", kv("padding", strings.Repeat("x", 16<<20-10<<10)))) // cheaper than a large payload
		var err error
		for i := 0; err == nil; i++ { // each message alone is valid
			more.Handlers = longNames(fmt.Sprint("g", i), 3)
			require.NoError(t, b.store.Transaction(ctx, func(ctx context.Context) error {
				if err = b.store.Append(ctx, msg(fmt.Sprint("beside-", i), ""), more); invalidField(err) != "" {
					return nil
				}
				return err
			}), "the rejected call leaves the transaction usable")
		}
		require.ErrorIs(t, err, mongostore.ErrTooLarge)
		require.Equal(t, "Message[1].Handlers", invalidField(err))
		b.requireNoOrphans(t)

		first, more = maxSizeMessage("f"), maxSizeMessage("f")
		first.Handlers, more.Handlers = longNames("h", 3), longNames("g", 3)
		err = appendInTxn(ctx, b.store, first, more)
		require.ErrorIs(t, err, mongostore.ErrTooLarge)
		require.Equal(t, "Message[1].Handlers", invalidField(err))
	},

	"ARejectedAppendOfSeveralBatchesWritesNothing": func(ctx context.Context, t *testing.T, b *bundle) {
		b.append(t, msg("known", "k"))
		require.NoError(t, b.store.Transaction(ctx, func(ctx context.Context) error {
			err := b.store.Append(ctx, msg("e", maxLenName("k"), longNames("h", 2100)...), msg("known", "other"))
			require.Equal(t, "Message[1].Key", invalidField(err))
			return nil
		}))
		require.Equal(t, []string{"known"}, idsIn(t, b.events))
	},
}

// maxSizeMessage returns a message that is 8 KiB below the size limit, which leaves room for names.
func maxSizeMessage(id string) outbox.Message {
	m := msg(id, "")
	m.Payload = strings.Repeat("x", 16<<20-64<<10-8<<10)
	return m
}
