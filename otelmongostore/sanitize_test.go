package otelmongostore_test

import (
	"context"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/otelmongostore"
	"github.com/execstore/mongostore/outbox"
)

// unexportableText is invalid UTF-8, and has a multi-byte character that straddles the length limit.
var unexportableText = "\xff!" + strings.Repeat("€", 5000)

type unexportableError struct{}

func (unexportableError) Error() string     { return unexportableText }
func (unexportableError) ErrorType() string { return unexportableText }

func TestUserTextIsValidAndBounded(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.Attributes = []attribute.KeyValue{
		attribute.String(unexportableText, unexportableText), attribute.StringSlice("list", []string{unexportableText}),
		attribute.Slice("nested", attribute.SliceValue(attribute.StringValue(unexportableText))), attribute.Int("shard", 7),
	}
	_, err := f.Watch(f.store)
	require.NoError(t, err)
	failure := mongostore.Permanent(unexportableError{})
	handlers := f.Handlers(mongostore.Handlers{
		Outbox: func(context.Context, mongostore.OutboxEntry) error { return failure },
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return failure },
		Timer:  func(context.Context, mongostore.Timer) error { panic(unexportableText) },
	})
	require.Equal(t, failure, handlers.Outbox(t.Context(), mongostore.OutboxEntry{ExecutionID: unexportableText}), "the relay gets the original")
	require.Equal(t, failure, handlers.Spawn(t.Context(), mongostore.SpawnEntry{ParentID: unexportableText}))
	require.PanicsWithValue(t, unexportableText, func() { _ = handlers.Timer(t.Context(), mongostore.Timer{Path: unexportableText}) })

	bus, err := outbox.NewBus(f.events, outbox.BusConfig{})
	require.NoError(t, err)
	mail := func(context.Context, outbox.Event[*placedEvent]) error { return failure }
	require.NoError(t, otelmongostore.Subscribe(f.Telemetry, bus, "mailer", mail, outbox.SubscribeOptions{}))
	require.NoError(t, f.events.Transaction(t.Context(), func(ctx context.Context) error {
		return bus.Publish(ctx, outbox.PublishOptions{}, &placedEvent{"o-1"})
	}))
	_, err = bus.Drain(t.Context())
	require.NoError(t, err)

	spans := f.spans.GetSpans()
	require.Len(t, spans, 4)
	require.True(t, strings.HasPrefix(spans[0].Status.Description, "\uFFFD!€"))
	for _, span := range spans {
		requireExportable(t, attribute.StringSliceValue([]string{span.Name, span.Status.Description}))
		requireExportableAttributes(t, span.Attributes)
		require.Contains(t, span.Attributes, attribute.Int("shard", 7))
	}
	metrics := f.collectMetrics(t)
	require.Contains(t, metrics, "mongostore.due")
	for _, series := range metrics {
		for attributes := range series {
			requireExportableAttributes(t, attributes.ToSlice())
		}
	}
	require.Equal(t, unexportableText, f.Attributes[0].Value.AsString(), "the caller's slice is not modified")
}

func requireExportableAttributes(t *testing.T, attributes []attribute.KeyValue) {
	t.Helper()
	for _, a := range attributes {
		requireExportable(t, attribute.SliceValue(attribute.StringValue(string(a.Key)), a.Value))
	}
}

func requireExportable(t *testing.T, v attribute.Value) {
	t.Helper()
	for _, item := range v.AsSlice() {
		requireExportable(t, item)
	}
	texts := v.AsStringSlice()
	if v.Type() == attribute.STRING {
		texts = []string{v.AsString()}
	}
	for _, text := range texts {
		require.True(t, utf8.ValidString(text), "%.20q", text)
		require.LessOrEqual(t, len(text), 4096+len("..."), "%.20q", text)
	}
}
