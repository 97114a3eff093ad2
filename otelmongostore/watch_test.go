package otelmongostore_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

func TestWhatWaitsIsReported(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	executions, err := b.Watch(b.store)
	require.NoError(t, err)
	_, err = b.WatchOutbox(b.events)
	require.NoError(t, err)
	b.request(t, "dead", emit("1"))
	b.drain(t, t.Context(), mongostore.Handlers{Outbox: func(context.Context, mongostore.OutboxEntry) error { return mongostore.Permanent(errors.New("no")) }})
	b.request(t, "due", emit("1"))
	b.request(t, "due too", emit("1"))
	require.NoError(t, b.events.Transaction(t.Context(), func(ctx context.Context) error {
		return b.events.Append(ctx, outbox.Message{ID: "e", Type: "t", Payload: 1, Handlers: []string{"h"}})
	}))
	time.Sleep(10 * time.Millisecond) // the age is above zero by then

	metrics := b.collect(t)
	ofExecutions, ofOutbox := set("mongostore.store", "executions"), set("mongostore.store", "outbox")
	for name, want := range map[string]float64{"mongostore.due": 2, "mongostore.leased": 0, "mongostore.long_running": 0, "mongostore.backing_off": 0, "mongostore.dead": 1} {
		require.Equal(t, want, metrics[name][ofExecutions], name)
		require.Contains(t, metrics[name], ofOutbox, name)
	}
	require.Positive(t, metrics["mongostore.oldest_due.age"][ofExecutions])
	require.Less(t, metrics["mongostore.oldest_due.age"][ofExecutions], 60.0)
	require.Positive(t, metrics["mongostore.oldest_due.age"][ofOutbox])

	require.NoError(t, executions.Unregister())
	require.NotContains(t, b.collect(t)["mongostore.due"], ofExecutions)
}

func TestAServerThatIsAwayHidesNoOtherMetric(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	client, err := connect(t.Context(), b.uri(t))
	require.NoError(t, err)
	store, err := mongostore.New(client, mongostore.Config{Database: b.database})
	require.NoError(t, err)
	_, err = b.Watch(store)
	require.NoError(t, err)
	require.NoError(t, client.Disconnect(t.Context()))
	b.request(t, "o", emit("1"))
	b.drain(t, t.Context(), mongostore.Handlers{})
	metrics := b.collect(t)
	require.NotContains(t, metrics, "mongostore.due")
	require.Len(t, metrics["messaging.process.duration"], 1)
}
