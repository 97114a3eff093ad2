package otelmongostore_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/outbox"
)

func TestWatchOutboxCountsAPausedBacklogOnlyAsPaused(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	require.NoError(t, f.events.Transaction(t.Context(), func(ctx context.Context) error {
		return f.events.Append(ctx, outbox.Message{ID: "e", Type: "t", Payload: 1, Handlers: []string{"h"}})
	}))
	_, err := f.events.PauseHandler(t.Context(), "h", "")
	require.NoError(t, err)
	_, err = f.WatchOutbox(f.events)
	require.NoError(t, err)

	metrics := f.collectMetrics(t)
	attributes := attributeSet("mongostore.store", "outbox")
	for name, want := range map[string]int{"mongostore.paused": 1, "mongostore.due": 0, "mongostore.oldest_due.age": 0} {
		require.Contains(t, metrics[name], attributes, name)
		require.InDelta(t, want, metrics[name][attributes], 0, name)
	}
}
