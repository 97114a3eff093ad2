package otelmongostore_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

func TestWatchReportsTheOldestFailure(t *testing.T) {
	t.Parallel()
	const age = 72 * time.Hour
	f, ctx, down := newFixture(t), t.Context(), errors.New("down")
	clock := mongostoretest.NewClock(time.Now().Add(-age))
	store, err := mongostore.New(f.client, mongostore.Config{Database: f.database, Clock: clock, OpTimeout: 2 * time.Minute})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
	e, err := flow.New(store, flow.Options{})
	require.NoError(t, err)
	events, err := outbox.New(f.client, outbox.Config{Database: f.database, Clock: clock})
	require.NoError(t, err)
	requireAges := func(want time.Duration) {
		executions, storeErr := f.Watch(store)
		deliveries, outboxErr := f.WatchOutbox(events)
		runs, engineErr := f.WatchEngine(e)
		require.NoError(t, errors.Join(storeErr, outboxErr, engineErr))
		ages := f.collectMetrics(t)["mongostore.oldest_failure.age"]
		require.Len(t, ages, 3)
		for attributes, seconds := range ages {
			require.InDelta(t, want.Seconds(), seconds, want.Seconds()/100, attributes.ToSlice())
		}
		require.NoError(t, errors.Join(executions.Unregister(), deliveries.Unregister(), runs.Unregister()))
	}
	requireAges(0)

	for _, id := range []string{"older", "newer"} {
		for _, s := range []*mongostore.Store{store, e.Store()} {
			_, err = s.Commit(ctx, &order{Header: mongostore.Header{ID: id}}, changesEmitting("1"))
			require.NoError(t, err)
			leases, err := s.Claim(ctx, mongostore.ClaimOptions{})
			require.NoError(t, err)
			require.NoError(t, s.Retry(ctx, leases[0], 2*age, down))
		}
		require.NoError(t, events.Transaction(ctx, func(ctx context.Context) error {
			return events.Append(ctx, outbox.Message{ID: id, Type: "t", Payload: 1, Handlers: []string{"h"}})
		}))
		ds, err := events.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"h"}})
		require.NoError(t, err)
		require.NoError(t, events.Retry(ctx, ds[0], 2*age, down))
		clock.Advance(age / 2)
	}
	requireAges(age)
}

func TestWatchOutboxReadsNoCompletedDelivery(t *testing.T) {
	t.Parallel()
	f, ctx := newFixture(t), t.Context()
	db := f.client.Database(f.database)
	var completed []any
	for range 100 {
		completed = append(completed, bson.M{"handler": "h", "status": "completed", "finished_at": time.Now()})
	}
	_, err := db.Collection("outbox_deliveries").InsertMany(ctx, completed)
	require.NoError(t, err)
	_, err = f.WatchOutbox(f.events)
	require.NoError(t, err)

	require.NoError(t, db.RunCommand(ctx, bson.M{"profile": 2}).Err())
	require.Contains(t, f.collectMetrics(t), "mongostore.due")
	require.NoError(t, db.RunCommand(ctx, bson.M{"profile": 0}).Err())
	cursor, err := db.Collection("system.profile").Find(ctx, bson.M{"ns": f.database + ".outbox_deliveries"})
	require.NoError(t, err)
	var queries []struct {
		Keys int `bson:"keysExamined"`
		Docs int `bson:"docsExamined"`
	}
	require.NoError(t, cursor.All(ctx, &queries))
	require.NotEmpty(t, queries)
	for _, q := range queries {
		require.Less(t, q.Keys+q.Docs, 10)
	}
}
