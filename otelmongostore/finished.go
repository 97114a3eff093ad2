package otelmongostore

import (
	"context"
	"errors"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/propagation"
	semconv "go.opentelemetry.io/otel/semconv/v1.45.0"
	"go.opentelemetry.io/otel/trace"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/texts"
)

const (
	secondsPerHour = 3600
	secondsPerDay  = 86400
)

var runDurationBucketSeconds = []float64{
	0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600, 1800,
	secondsPerHour, 3 * secondsPerHour, 8 * secondsPerHour,
	secondsPerDay, 3 * secondsPerDay, 7 * secondsPerDay, 14 * secondsPerDay, 30 * secondsPerDay,
}

// FinishRecorder returns a function for flow.Options.OnFinish that records these metrics:
//
//	mongostore.flow.finished      the number of finished runs
//	mongostore.flow.run.duration  their durations including waits, in seconds, with buckets from 5 ms to 30 days
//
// Their attributes are mongostore.flow.queue, mongostore.flow.workflow and mongostore.flow.status, which is DONE, FAILED or
// CANCELLED. An engine records only the runs that it finishes, so set the option in every process, also in those that only cancel
// or terminate runs, and aggregate with sum. A crash can lose a measurement, and a resumed run counts again.
//
// With RunSpans, the function also records a span named "run <workflow>".
//
// The function is safe for concurrent use, and engines may share it. If the MeterProvider cannot create a metric, the error goes
// to otel.Handle, and the function records no metrics.
func (t Telemetry) FinishRecorder() func(flow.FinishedRun) {
	recordMetrics := t.newRunMetricsRecorder()
	return func(run flow.FinishedRun) {
		recordMetrics(run)
		if t.RunSpans {
			t.recordRunSpan(run)
		}
	}
}

func (t Telemetry) newRunMetricsRecorder() func(flow.FinishedRun) {
	meter := t.meter()
	count, countErr := meter.Int64Counter("mongostore.flow.finished",
		metric.WithUnit("{run}"), metric.WithDescription("Number of finished runs."))
	duration, err := meter.Float64Histogram("mongostore.flow.run.duration",
		metric.WithUnit("s"), metric.WithDescription("Time from the start of a run to its end, including waits."),
		metric.WithExplicitBucketBoundaries(runDurationBucketSeconds...))
	if err = errors.Join(countErr, err); err != nil {
		otel.Handle(err)
		return func(flow.FinishedRun) {}
	}
	return func(run flow.FinishedRun) {
		attributes := t.withAttributes(
			attribute.String(queueKey, run.Queue), attribute.String(workflowKey, run.Workflow),
			attribute.String(statusKey, run.Status),
		)
		count.Add(context.Background(), 1, attributes)
		duration.Record(context.Background(), run.Duration.Seconds(), attributes)
	}
}

// recordRunSpan records the whole span once the run has ended. A span that began with the run could not outlive its process.
func (t Telemetry) recordRunSpan(run flow.FinishedRun) {
	ctx := t.propagator().Extract(context.Background(), propagation.MapCarrier(run.Carried()))
	end := time.Now()
	options := []trace.SpanStartOption{
		trace.WithTimestamp(end.Add(-run.Duration)),
		trace.WithAttributes(sanitizeAttributes(t.Attributes...)...),
		trace.WithAttributes(sanitizeAttributes(
			attribute.String(runIDKey, run.RunID), attribute.String(queueKey, run.Queue),
			attribute.String(workflowKey, run.Workflow), attribute.String(statusKey, run.Status),
		)...),
	}
	if t.NewTraces {
		options = append(options, trace.WithNewRoot(), trace.WithLinks(linksToValidSpans(trace.SpanContextFromContext(ctx))...))
	}
	_, span := t.tracer().Start(ctx, texts.Truncate("run "+run.Workflow), options...)
	if run.Status != "DONE" {
		span.SetAttributes(sanitizeAttributes(semconv.ErrorTypeKey.String(run.Status))...)
		span.SetStatus(codes.Error, texts.Truncate(run.Error))
	}
	span.End(trace.WithTimestamp(end))
}
