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

func TestWatchReportsBacklog(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	executions, err := f.Watch(f.store)
	require.NoError(t, err)
	_, err = f.WatchOutbox(f.events)
	require.NoError(t, err)
	f.commitInSpan(t, "dead", changesEmitting("1"))
	f.deliverAllDue(t, t.Context(), mongostore.Handlers{Outbox: func(context.Context, mongostore.OutboxEntry) error { return mongostore.Permanent(errors.New("no")) }})
	f.commitInSpan(t, "due", changesEmitting("1"))
	f.commitInSpan(t, "due too", changesEmitting("1"))
	for _, id := range []string{"paused 1", "paused 2", "paused 3"} {
		f.commitInSpan(t, id, changesEmitting("1"))
		_, err = f.store.Pause(t.Context(), id)
		require.NoError(t, err)
	}
	require.NoError(t, f.events.Transaction(t.Context(), func(ctx context.Context) error {
		return f.events.Append(ctx, outbox.Message{ID: "e", Type: "t", Payload: 1, Handlers: []string{"h"}})
	}))
	time.Sleep(10 * time.Millisecond) // makes the oldest due age positive

	metrics := f.collectMetrics(t)
	executionAttrs, outboxAttrs := attributeSet("mongostore.store", "executions"), attributeSet("mongostore.store", "outbox")
	for name, want := range map[string]float64{"mongostore.due": 2, "mongostore.leased": 0, "mongostore.long_running": 0, "mongostore.backing_off": 0, "mongostore.paused": 3, "mongostore.dead": 1} {
		require.Equal(t, want, metrics[name][executionAttrs], name)
		require.Contains(t, metrics[name], outboxAttrs, name)
	}
	require.Positive(t, metrics["mongostore.oldest_due.age"][executionAttrs])
	require.Less(t, metrics["mongostore.oldest_due.age"][executionAttrs], 60.0)
	require.Positive(t, metrics["mongostore.oldest_due.age"][outboxAttrs])

	require.NoError(t, executions.Unregister())
	require.NotContains(t, f.collectMetrics(t)["mongostore.due"], executionAttrs)
}

func TestStatsErrorDoesNotBlockOtherMetrics(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	client, err := connect(t.Context(), f.uri(t))
	require.NoError(t, err)
	store, err := mongostore.New(client, mongostore.Config{Database: f.database})
	require.NoError(t, err)
	_, err = f.Watch(store)
	require.NoError(t, err)
	require.NoError(t, client.Disconnect(t.Context()))
	f.commitInSpan(t, "o", changesEmitting("1"))
	f.deliverAllDue(t, t.Context(), mongostore.Handlers{})
	metrics := f.collectMetrics(t)
	require.NotContains(t, metrics, "mongostore.due")
	require.Len(t, metrics["messaging.process.duration"], 1)
}
