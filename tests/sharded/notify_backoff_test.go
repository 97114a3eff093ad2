package sharded_test

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestBusySenderAnnouncesQuietPeriods(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Shards: 1, Routers: 1})
	client, name := cluster.Client(), cluster.Database(0)
	db, logger := client.Database(name), slog.New(slog.DiscardHandler)
	sender, listener := notify.New(db, "", logger), notify.New(db, "", logger)
	require.NoError(t, sender.CreateCollection(t.Context()))
	var timerWakeups atomic.Int64
	var gotLast atomic.Bool
	const lastDue = 1 // earlier than the others, so that it survives coalescing
	defer listener.Listen(context.WithoutCancel(t.Context()), time.Minute, func(due float64, _ notify.Commit) {
		switch due {
		case 0:
			timerWakeups.Add(1)
		case lastDue:
			gotLast.Store(true)
		}
	})()

	require.Eventually(t, func() bool { sender.Notify(2); return timerWakeups.Load() > 30 }, mongotest.Timeout, time.Millisecond)
	require.NoError(t, db.Collection(notify.Collection).FindOne(t.Context(), bson.M{"quiet_ms": bson.M{"$gt": 0}}).Err())
	sender.Notify(lastDue)
	require.Eventually(t, gotLast.Load, mongotest.Timeout, time.Millisecond, "a listener that ignores quiet periods relies on this notification")
	require.NoError(t, sender.Flush(t.Context()))
}
