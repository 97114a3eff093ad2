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
	semconv "go.opentelemetry.io/otel/semconv/v1.45.0"
	"go.opentelemetry.io/otel/semconv/v1.45.0/messagingconv"
	"go.opentelemetry.io/otel/trace"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/texts"
)

// These are the values of the attributes messaging.system.name and messaging.operation.name.
const (
	messagingSystem    = "mongostore"
	messagingOperation = "process"
)

// durationBucketSeconds holds the boundaries that the semantic conventions recommend, which end at 10 s, and further
// ones for handlers that take minutes or hours.
var durationBucketSeconds = []float64{
	0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10,
	30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400, 28800,
}

type handlerCallInfo struct {
	destinationName, consumerGroup string // these have few distinct values, so metrics can use them as attributes
	messageID, conversationID      string
	attempt                        int
	propagatedMetadata             map[string]string
}

type handlerCallRecorder struct {
	Telemetry
	tracer            trace.Tracer
	durationHistogram messagingconv.ProcessDuration
	consumedCounter   messagingconv.ClientConsumedMessages
}

func (t Telemetry) newHandlerCallRecorder() *handlerCallRecorder {
	p := &handlerCallRecorder{Telemetry: t, tracer: t.tracer()}
	var err, consumedErr error
	p.durationHistogram, err = messagingconv.NewProcessDuration(t.meter(), metric.WithExplicitBucketBoundaries(durationBucketSeconds...))
	p.consumedCounter, consumedErr = messagingconv.NewClientConsumedMessages(t.meter())
	if err = errors.Join(err, consumedErr); err != nil {
		otel.Handle(err) // report the error and continue: an instrument that could not be created records nothing
	}
	return p
}

var errHandlerDidNotReturn = errors.New("handler panicked or called runtime.Goexit")

func (p *handlerCallRecorder) runAndRecord(ctx context.Context, call handlerCallInfo, handle func(context.Context) error) (err error) {
	attrs := p.metricAttributes(call)
	ctx, span := p.startSpan(ctx, call, attrs)
	began := time.Now()
	err = errHandlerDidNotReturn
	defer func() {
		if err != nil {
			attrs = append(attrs, recordError(span, err))
		}
		p.durationHistogram.Record(ctx, time.Since(began).Seconds(), messagingOperation, messagingSystem, attrs...)
		p.consumedCounter.Add(ctx, 1, messagingOperation, messagingSystem, attrs...)
		span.End()
	}()
	err = handle(ctx)
	return err
}

// recordError marks span as failed, and returns its error.type attribute.
func recordError(span trace.Span, err error) attribute.KeyValue {
	errorType := sanitizeAttributes(semconv.ErrorType(stripErrorWrappers(err)))[0]
	span.SetAttributes(errorType)
	span.SetStatus(codes.Error, texts.ErrorText(err))
	return errorType
}

// metricAttributes returns the low-cardinality attributes that metrics and spans share.
func (p *handlerCallRecorder) metricAttributes(call handlerCallInfo) []attribute.KeyValue {
	attrs := append([]attribute.KeyValue{semconv.MessagingDestinationName(call.destinationName)}, p.Attributes...)
	if call.consumerGroup != "" {
		attrs = append(attrs, semconv.MessagingConsumerGroupName(call.consumerGroup))
	}
	return sanitizeAttributes(attrs...)
}

// startSpan starts the span of a handler call. The span links to the span that produced the message, and to
// any span in ctx. It belongs to the producer's trace, unless NewTraces is set.
func (p *handlerCallRecorder) startSpan(ctx context.Context, call handlerCallInfo, attrs []attribute.KeyValue) (context.Context, trace.Span) {
	relaySpan := trace.SpanContextFromContext(ctx)
	ctx = p.propagator().Extract(ctx, propagation.MapCarrier(call.propagatedMetadata))
	options := []trace.SpanStartOption{
		trace.WithSpanKind(trace.SpanKindConsumer),
		trace.WithAttributes(attrs...),
		trace.WithAttributes(
			semconv.MessagingSystemNameKey.String(messagingSystem), semconv.MessagingOperationName(messagingOperation),
			semconv.MessagingOperationTypeProcess,
			semconv.MessagingMessageID(texts.Truncate(call.messageID)), attribute.Int("messaging.mongostore.attempt", call.attempt),
		),
	}
	if call.conversationID != "" {
		options = append(options, trace.WithAttributes(semconv.MessagingMessageConversationID(texts.Truncate(call.conversationID))))
	}
	if producerSpan := trace.SpanContextFromContext(ctx); !producerSpan.Equal(relaySpan) {
		options = append(options, trace.WithLinks(linksToValidSpans(producerSpan, relaySpan)...))
	}
	if p.NewTraces {
		options = append(options, trace.WithNewRoot())
	}
	return p.tracer.Start(ctx, texts.Truncate(messagingOperation+" "+call.destinationName), options...)
}

func linksToValidSpans(spans ...trace.SpanContext) (links []trace.Link) {
	for _, span := range spans {
		if span.IsValid() {
			links = append(links, trace.Link{SpanContext: span})
		}
	}
	return links
}

// wrapperErrorTypes lists the error types that only wrap another error. The error.type attribute reports the
// wrapped error's type instead.
var wrapperErrorTypes = map[reflect.Type]bool{
	reflect.TypeOf(fmt.Errorf("%w", errHandlerDidNotReturn)):         true,
	reflect.TypeOf(mongostore.Permanent(errHandlerDidNotReturn)):     true,
	reflect.TypeOf(mongostore.RetryAfter(0, errHandlerDidNotReturn)): true,
}

func stripErrorWrappers(err error) error {
	for wrapperErrorTypes[reflect.TypeOf(err)] && errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return err
}
