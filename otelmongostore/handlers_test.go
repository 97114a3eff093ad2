package otelmongostore_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/baggage"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/otelmongostore"
	"github.com/execstore/mongostore/outbox"
)

func changesEmitting(events ...any) (ch mongostore.Changes) {
	for _, event := range events {
		ch.Emits = append(ch.Emits, mongostore.Emit{Event: event})
	}
	return ch
}

// attributes builds string attributes from alternating keys and values.
func attributes(pairs ...string) (all []attribute.KeyValue) {
	for i := 0; i < len(pairs); i += 2 {
		all = append(all, attribute.String(pairs[i], pairs[i+1]))
	}
	return all
}

func attributeSet(pairs ...string) attribute.Set { return attribute.NewSet(attributes(pairs...)...) }

func TestNamesFollowSemanticConventions(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.Attributes = []attribute.KeyValue{attribute.String("shop", "north")}
	f.commitInSpan(t, "o", changesEmitting("good", "bad", "good"))
	f.deliverAllDue(t, t.Context(), mongostore.Handlers{Outbox: func(_ context.Context, e mongostore.OutboxEntry) error {
		if string(e.Event) == `"bad"` {
			return fmt.Errorf("decode: %w", mongostore.Permanent(&mongostore.ValidationError{Field: "f", Reason: "is odd"}))
		}
		return nil
	}})

	spans := f.spansNamed("process outbox")
	require.Len(t, spans, 3)
	common := []string{
		"messaging.system.name", "mongostore", "messaging.operation.name", "process", "messaging.destination.name", "outbox", "shop", "north",
	}
	failed := append(common[:len(common):len(common)], "error.type", "*mongostore.ValidationError")
	require.Equal(t, trace.SpanKindConsumer, spans[0].SpanKind)
	require.Equal(t, attribute.NewSet(append(attributes(common...),
		attribute.String("messaging.operation.type", "process"), attribute.String("messaging.message.id", "outbox:o:1"),
		attribute.String("messaging.message.conversation_id", "o"), attribute.Int("messaging.mongostore.attempt", 1),
	)...), attribute.NewSet(spans[0].Attributes...))
	require.Equal(t, codes.Error, spans[1].Status.Code)
	require.Contains(t, spans[1].Status.Description, "is odd")
	require.Contains(t, spans[1].Attributes, attribute.String("error.type", "*mongostore.ValidationError"))

	want := map[attribute.Set]float64{attributeSet(common...): 2, attributeSet(failed...): 1}
	metrics := f.collectMetrics(t)
	require.Equal(t, want, metrics["messaging.process.duration"], "no id, and no attempt")
	require.Equal(t, want, metrics["messaging.client.consumed.messages"])
}

func TestPanickingHandlerIsMeasured(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.commitInSpan(t, "o", changesEmitting("1"))
	f.deliverAllDue(t, t.Context(), mongostore.Handlers{Outbox: func(context.Context, mongostore.OutboxEntry) error { panic("oh") }})
	require.Equal(t, codes.Error, f.spansNamed("process outbox")[0].Status.Code)
	require.Len(t, f.collectMetrics(t)["messaging.process.duration"], 1)
}

func TestNilHandlerStaysNil(t *testing.T) {
	t.Parallel()
	require.Zero(t, otelmongostore.Telemetry{}.Handlers(mongostore.Handlers{}))
}

func TestDeliverySpanLinksToCommitSpan(t *testing.T) {
	t.Parallel()
	for _, newTraces := range []bool{false, true} {
		f := newFixture(t)
		f.NewTraces = newTraces
		request := f.commitInSpan(t, "o", changesEmitting("1"))
		ctx, job := f.TracerProvider.Tracer("test").Start(t.Context(), "nightly job")
		f.deliverAllDue(t, ctx, mongostore.Handlers{})
		job.End()
		span := f.spansNamed("process outbox")[0]
		require.Equal(t, newTraces, span.SpanContext.TraceID() != request.SpanContext.TraceID())
		require.Equal(t, newTraces, !span.Parent.IsValid())
		require.Len(t, span.Links, 2)
		require.Equal(t, request.SpanContext.SpanID(), span.Links[0].SpanContext.SpanID())
		require.Equal(t, job.SpanContext().SpanID(), span.Links[1].SpanContext.SpanID())
	}
}

func TestBaggagePropagatesOnlyIfConfigured(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	member, err := baggage.NewMember("tenant", "north")
	require.NoError(t, err)
	bag, err := baggage.New(member)
	require.NoError(t, err)
	ctx := baggage.ContextWithBaggage(t.Context(), bag)
	require.Empty(t, f.Carry(ctx))
	f.Propagator = propagation.NewCompositeTextMapPropagator(propagation.TraceContext{}, propagation.Baggage{})
	store, err := mongostore.New(f.client, mongostore.Config{Database: f.database, Carry: f.Carry})
	require.NoError(t, err)
	_, err = store.Commit(ctx, &order{Header: mongostore.Header{ID: "o"}}, changesEmitting("1"))
	require.NoError(t, err)
	tenant := ""
	f.deliverAllDue(t, t.Context(), mongostore.Handlers{Outbox: func(ctx context.Context, _ mongostore.OutboxEntry) error {
		tenant = baggage.FromContext(ctx).Member("tenant").Value()
		return nil
	}})
	require.Equal(t, "north", tenant)
}

type placedEvent struct {
	Order string `json:"order"`
}

func (*placedEvent) EventType() string { return "order.placed.v1" }

// One event is published directly in a request, and one is forwarded from an execution.
func TestTracePropagatesThroughOutbox(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	bus, err := outbox.NewBus(f.events, outbox.BusConfig{})
	require.NoError(t, err)
	mail := func(_ context.Context, e outbox.Event[*placedEvent]) error {
		if e.Payload.Order == "o-2" {
			return mongostore.Permanent(errors.New("no such order"))
		}
		return nil
	}
	require.NoError(t, otelmongostore.Subscribe(f.Telemetry, bus, "mailer", mail, outbox.SubscribeOptions{}))
	require.NoError(t, otelmongostore.Subscribe[*placedEvent](f.Telemetry, bus, "elsewhere", nil, outbox.SubscribeOptions{}))
	require.ErrorIs(t, otelmongostore.Subscribe(f.Telemetry, bus, "mailer", mail, outbox.SubscribeOptions{}), mongostore.ErrInvalid)

	request := f.commitInSpan(t, "o", changesEmitting(placedEvent{"o-1"}))
	f.deliverAllDue(t, t.Context(), mongostore.Handlers{Outbox: bus.Forward(func(mongostore.OutboxEntry) string { return "order.placed.v1" })})
	ctx := trace.ContextWithSpanContext(t.Context(), request.SpanContext)
	require.NoError(t, f.events.Transaction(ctx, func(ctx context.Context) error {
		return bus.Publish(ctx, outbox.PublishOptions{Key: "k", Headers: f.Headers(ctx)}, &placedEvent{"o-2"})
	}))
	n, err := bus.Drain(t.Context())
	require.NoError(t, err)
	require.Equal(t, 1, n)

	spans := f.spansNamed("process order.placed.v1")
	require.Len(t, spans, 2)
	for _, span := range spans {
		require.Equal(t, request.SpanContext.SpanID(), span.Parent.SpanID())
		require.Contains(t, span.Attributes, attribute.String("messaging.consumer.group.name", "mailer"))
	}
	require.Len(t, f.collectMetrics(t)["messaging.process.duration"], 3, "forwarded, mailed, failed")
}
