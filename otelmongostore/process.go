package otelmongostore

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/propagation"
	semconv "go.opentelemetry.io/otel/semconv/v1.41.0"
	"go.opentelemetry.io/otel/semconv/v1.41.0/messagingconv"
	"go.opentelemetry.io/otel/trace"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/texts"
)

// These are the values of the attributes messaging.system and messaging.operation.name.
const (
	messagingSystem    = "mongostore"
	messagingOperation = "process"
)

// delivery describes one handler call for spans and metrics.
type delivery struct {
	destination, group string // low cardinality, so also used as metric attributes
	id, conversation   string
	attempt            int
	carried            map[string]string
}

// processor records the spans and metrics of handler calls.
type processor struct {
	Telemetry
	tracer   trace.Tracer
	duration messagingconv.ProcessDuration
	consumed messagingconv.ClientConsumedMessages
}

func (t Telemetry) newProcessor() *processor {
	p := &processor{Telemetry: t, tracer: t.tracer()}
	var err, consumedErr error
	bounds := metric.WithExplicitBucketBoundaries(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10) // the buckets that the semantic conventions recommend
	p.duration, err = messagingconv.NewProcessDuration(t.meter(), bounds)
	p.consumed, consumedErr = messagingconv.NewClientConsumedMessages(t.meter())
	if err = errors.Join(err, consumedErr); err != nil {
		otel.Handle(err) // the instruments are no-ops after an error
	}
	return p
}

// errNoReturn is recorded for a handler that panics or calls runtime.Goexit.
var errNoReturn = errors.New("handler panicked or called runtime.Goexit")

func (p *processor) process(ctx context.Context, d delivery, handle func(context.Context) error) (err error) {
	attrs := p.metricAttributes(d)
	ctx, span := p.startSpan(ctx, d, attrs)
	began := time.Now()
	err = errNoReturn
	defer func() {
		if err != nil {
			attrs = append(attrs, sanitize(semconv.ErrorType(stripWrappers(err)))...)
			span.SetAttributes(attrs[len(attrs)-1])
			span.SetStatus(codes.Error, texts.ErrorText(err))
		}
		p.duration.Record(ctx, time.Since(began).Seconds(), messagingOperation, messagingSystem, attrs...)
		p.consumed.Add(ctx, 1, messagingOperation, messagingSystem, attrs...)
		span.End()
	}()
	err = handle(ctx)
	return err
}

// metricAttributes returns the low-cardinality attributes that metrics and spans share.
func (p *processor) metricAttributes(d delivery) []attribute.KeyValue {
	attrs := append([]attribute.KeyValue{semconv.MessagingDestinationName(d.destination)}, p.Attributes...)
	if d.group != "" {
		attrs = append(attrs, semconv.MessagingConsumerGroupName(d.group))
	}
	return sanitize(attrs...)
}

// startSpan starts the span of a delivery. The span continues the trace of the commit or publisher, unless
// NewTraces is set. It links to the span of that commit or publisher, and to the span in which the relay
// runs, if any.
func (p *processor) startSpan(ctx context.Context, d delivery, attrs []attribute.KeyValue) (context.Context, trace.Span) {
	relaySpan := trace.SpanContextFromContext(ctx)
	ctx = p.propagator().Extract(ctx, propagation.MapCarrier(d.carried))
	options := []trace.SpanStartOption{
		trace.WithSpanKind(trace.SpanKindConsumer),
		trace.WithAttributes(attrs...),
		trace.WithAttributes(
			semconv.MessagingSystemKey.String(messagingSystem), semconv.MessagingOperationName(messagingOperation), semconv.MessagingOperationTypeProcess,
			semconv.MessagingMessageID(texts.Truncate(d.id)), attribute.Int("messaging.mongostore.attempt", d.attempt),
		),
	}
	if d.conversation != "" {
		options = append(options, trace.WithAttributes(semconv.MessagingMessageConversationID(texts.Truncate(d.conversation))))
	}
	if producerSpan := trace.SpanContextFromContext(ctx); !producerSpan.Equal(relaySpan) {
		options = append(options, trace.WithLinks(linksTo(producerSpan, relaySpan)...))
	}
	if p.NewTraces {
		options = append(options, trace.WithNewRoot())
	}
	return p.tracer.Start(ctx, texts.Truncate(messagingOperation+" "+d.destination), options...)
}

func linksTo(spans ...trace.SpanContext) (links []trace.Link) {
	for _, span := range spans {
		if span.IsValid() {
			links = append(links, trace.Link{SpanContext: span})
		}
	}
	return links
}

// wrapperTypes lists the error types that only wrap another error, and so make a useless error.type
// attribute.
var wrapperTypes = map[reflect.Type]bool{
	reflect.TypeOf(fmt.Errorf("%w", errNoReturn)):         true,
	reflect.TypeOf(mongostore.Permanent(errNoReturn)):     true,
	reflect.TypeOf(mongostore.RetryAfter(0, errNoReturn)): true,
}

func stripWrappers(err error) error {
	for wrapperTypes[reflect.TypeOf(err)] && errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return err
}
