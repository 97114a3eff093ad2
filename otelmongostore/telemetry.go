package otelmongostore

import (
	"context"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/propagation"
	semconv "go.opentelemetry.io/otel/semconv/v1.45.0"
	"go.opentelemetry.io/otel/trace"
)

// Telemetry configures where traces and metrics are sent. The zero value is ready to use. A Telemetry is safe
// for concurrent use as long as its fields are not modified.
type Telemetry struct {
	// TracerProvider creates the spans. If nil, the global provider of package otel is used.
	TracerProvider trace.TracerProvider
	// MeterProvider creates the metrics. If nil, the global provider of package otel is used.
	MeterProvider metric.MeterProvider
	// Propagator injects and extracts the context that is stored with events, spawns and timers. If nil, W3C
	// Trace Context is used, not the global propagator. To store and propagate baggage too, set a propagator
	// that includes it, such as otel.GetTextMapPropagator().
	Propagator propagation.TextMapPropagator
	// Attributes are added to every span and metric, for example to distinguish the stores of one program.
	// Their values must have low cardinality.
	Attributes []attribute.KeyValue
	// NewTraces starts a new trace for each delivery, each attempt of a step and each finished run, with a link to
	// the trace of the commit or of the run's start. By default they join that trace, however old it is; some backends
	// cannot store a trace that lasts for days.
	NewTraces bool
	// RunSpans makes FinishRecorder also record a span for each finished run, from its start to its end, with its status and its
	// error. By default only steps have spans. See docs/observability.md#spans-of-runs.
	RunSpans bool
}

// Carry returns the trace context of ctx as metadata to propagate with a commit's entries. Use it as
// mongostore.Config.Carry.
//
// The trace context adds about 90 bytes to each pending entry and dead letter. outbox.Bus.Forward copies it from an execution's entry to
// the headers of the forwarded event.
func (t Telemetry) Carry(ctx context.Context) map[string]string {
	carrier := propagation.MapCarrier{}
	t.propagator().Inject(ctx, carrier)
	return carrier
}

// Headers returns the trace context of ctx for PublishOptions.Headers or Message.Headers of package outbox.
// The caller owns the map and may add to it.
func (t Telemetry) Headers(ctx context.Context) map[string]any {
	headers := map[string]any{}
	for name, text := range t.Carry(ctx) {
		headers[name] = text
	}
	return headers
}

const instrumentationScope = "github.com/execstore/mongostore/otelmongostore"

func (t Telemetry) tracer() trace.Tracer {
	provider := t.TracerProvider
	if provider == nil {
		provider = otel.GetTracerProvider()
	}
	return provider.Tracer(instrumentationScope, trace.WithSchemaURL(semconv.SchemaURL))
}

func (t Telemetry) meter() metric.Meter {
	provider := t.MeterProvider
	if provider == nil {
		provider = otel.GetMeterProvider()
	}
	return provider.Meter(instrumentationScope, metric.WithSchemaURL(semconv.SchemaURL))
}

func (t Telemetry) propagator() propagation.TextMapPropagator {
	if t.Propagator == nil {
		return propagation.TraceContext{}
	}
	return t.Propagator
}

// These are the keys of the attributes that several metrics and spans share.
const (
	storeKey    = "mongostore.store"
	queueKey    = "mongostore.flow.queue"
	workflowKey = "mongostore.flow.workflow"
	runIDKey    = "mongostore.flow.run.id"
	statusKey   = "mongostore.flow.status"
)

// withAttributes returns the sanitized attributes of a measurement. For equal keys, Telemetry.Attributes take precedence.
func (t Telemetry) withAttributes(own ...attribute.KeyValue) metric.MeasurementOption {
	return metric.WithAttributes(append(sanitizeAttributes(own...), sanitizeAttributes(t.Attributes...)...)...)
}
