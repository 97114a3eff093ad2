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

// What the conventions call the system, and what it does with a message.
const (
	system    = "mongostore"
	operation = "process"
)

// delivery is what is told of one call of a handler.
type delivery struct {
	destination, group string // of which there are few: metrics have them too
	id, conversation   string
	attempt            int
	carried            map[string]string
}

// processor watches handlers.
type processor struct {
	Telemetry
	tracer   trace.Tracer
	duration messagingconv.ProcessDuration
	consumed messagingconv.ClientConsumedMessages
}

func (t Telemetry) newProcessor() *processor {
	p := &processor{Telemetry: t, tracer: t.tracer()}
	var err, consumedErr error
	bounds := metric.WithExplicitBucketBoundaries(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10) // as the conventions have them
	p.duration, err = messagingconv.NewProcessDuration(t.meter(), bounds)
	p.consumed, consumedErr = messagingconv.NewClientConsumedMessages(t.meter())
	if err = errors.Join(err, consumedErr); err != nil {
		otel.Handle(err) // they measure nothing then
	}
	return p
}

// errEnded is the error of a handler that has returned none, because it panicked or ended its goroutine.
var errEnded = errors.New("the handler did not return")

func (p *processor) process(ctx context.Context, d delivery, handle func(context.Context) error) (err error) {
	few := p.attributes(d)
	ctx, span := p.start(ctx, d, few)
	began := time.Now()
	err = errEnded
	defer func() {
		if err != nil {
			few = append(few, sanitize(semconv.ErrorType(unwrapped(err)))...)
			span.SetAttributes(few[len(few)-1])
			span.SetStatus(codes.Error, texts.OfError(err))
		}
		p.duration.Record(ctx, time.Since(began).Seconds(), operation, system, few...)
		p.consumed.Add(ctx, 1, operation, system, few...)
		span.End()
	}()
	err = handle(ctx)
	return err
}

// attributes are those that metrics have too.
func (p *processor) attributes(d delivery) []attribute.KeyValue {
	few := append([]attribute.KeyValue{semconv.MessagingDestinationName(d.destination)}, p.Attributes...)
	if d.group != "" {
		few = append(few, semconv.MessagingConsumerGroupName(d.group))
	}
	return sanitize(few...)
}

// start begins the span of a delivery. It links to the commit or publisher, of whose trace it is a part
// unless NewTraces is set, and to the span in which the relay itself runs, if there is one.
func (p *processor) start(ctx context.Context, d delivery, few []attribute.KeyValue) (context.Context, trace.Span) {
	around := trace.SpanContextFromContext(ctx)
	ctx = p.propagator().Extract(ctx, propagation.MapCarrier(d.carried))
	options := []trace.SpanStartOption{
		trace.WithSpanKind(trace.SpanKindConsumer),
		trace.WithAttributes(few...),
		trace.WithAttributes(
			semconv.MessagingSystemKey.String(system), semconv.MessagingOperationName(operation), semconv.MessagingOperationTypeProcess,
			semconv.MessagingMessageID(texts.Clip(d.id)), attribute.Int("messaging.mongostore.attempt", d.attempt),
		),
	}
	if d.conversation != "" {
		options = append(options, trace.WithAttributes(semconv.MessagingMessageConversationID(texts.Clip(d.conversation))))
	}
	if creation := trace.SpanContextFromContext(ctx); !creation.Equal(around) {
		options = append(options, trace.WithLinks(linksTo(creation, around)...))
	}
	if p.NewTraces {
		options = append(options, trace.WithNewRoot())
	}
	return p.tracer.Start(ctx, texts.Clip(operation+" "+d.destination), options...)
}

func linksTo(spans ...trace.SpanContext) (links []trace.Link) {
	for _, span := range spans {
		if span.IsValid() {
			links = append(links, trace.Link{SpanContext: span})
		}
	}
	return links
}

// wrappers are types whose errors say what went wrong only by the one inside.
var wrappers = map[reflect.Type]bool{
	reflect.TypeOf(fmt.Errorf("%w", errEnded)):         true,
	reflect.TypeOf(mongostore.Permanent(errEnded)):     true,
	reflect.TypeOf(mongostore.RetryAfter(0, errEnded)): true,
}

func unwrapped(err error) error {
	for wrappers[reflect.TypeOf(err)] && errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return err
}
