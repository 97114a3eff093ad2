package compat

import (
	"context"
	"encoding/json"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/compat/stored"
)

// TestStoredOutbox opens what earlier releases published, reads all of it, and delivers it
// in order.
func TestStoredOutbox(t *testing.T) {
	t.Parallel()
	eachRelease(t, "outbox.json", func(t *testing.T, folder string) {
		ctx := t.Context()
		db, seen := restore(t, mongotest.ReplicaSet(t), filepath.Join(folder, "outbox"))
		read, err := stored.ReadOutbox(ctx, db.Client(), db.Name())
		require.NoError(t, err)
		requireSame(t, seen["outbox"], read)

		clock := mongostoretest.NewClock(stored.Now)
		store, err := outbox.New(db.Client(), outbox.Config{Database: db.Name(), Clock: clock})
		require.NoError(t, err)
		require.NoError(t, store.Setup(ctx), "it adds one index")
		requireSameIndexes(t, db, func() error { return store.Setup(ctx) })
		var held outbox.Delivery
		require.NoError(t, json.Unmarshal(seen["held"], &held))
		require.NoError(t, store.Complete(ctx, &held), "by the token that an older process got")
		n, err := store.Requeue(ctx, "buried:event-1")
		require.NoError(t, err)
		require.Equal(t, 1, n)
		require.NoError(t, store.Transaction(ctx, func(ctx context.Context) error {
			return store.Append(ctx, outbox.Message{ID: "event-5", Type: "t", Key: stored.Key, Payload: 5, Handlers: stored.Handlers})
		}))

		clock.Advance(2 * 365 * 24 * time.Hour) // beyond every lease and every backoff
		want := map[string][]int64{"untouched:half": {1}, "untouched:": {0, 0}, "failing:customer-8": {1}}
		for _, handler := range stored.Handlers {
			want[handler+":"+stored.Key] = []int64{1, 2, 3, 4, 5}
		}
		want["completed:"+stored.Key], want["held:"+stored.Key] = []int64{2, 3, 4, 5}, []int64{2, 3, 4, 5}
		require.Equal(t, want, deliverAll(t, store))

		clock.Advance(time.Second)
		_, err = store.Purge(ctx, outbox.PurgeOptions{CompletedBefore: clock.Now()})
		require.NoError(t, err)
		for _, name := range []string{"events", "deliveries", "keys"} {
			left, err := db.Collection("outbox_"+name).CountDocuments(ctx, bson.D{})
			require.NoError(t, err)
			require.Zero(t, left, name)
		}
	})
}

// deliverAll gives the numbers that were delivered to each handler and key, in order.
func deliverAll(t *testing.T, store *outbox.Store) map[string][]int64 {
	delivered := map[string][]int64{}
	for {
		ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: append([]string{"failing"}, stored.Handlers...), Limit: 100})
		require.NoError(t, err)
		if len(ds) == 0 {
			return delivered
		}
		for _, d := range ds {
			lane := d.Handler + ":" + d.Message.Key
			delivered[lane] = append(delivered[lane], d.Sequence)
		}
		require.NoError(t, store.Complete(t.Context(), ds...))
	}
}
