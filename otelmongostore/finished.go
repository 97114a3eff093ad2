package otelmongostore

import (
	"context"
	"errors"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/execstore/mongostore/flow"
)

const secondsPerHour, secondsPerDay = 3600, 86400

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
// The function is safe for concurrent use, and engines may share it. If the MeterProvider cannot create a metric, the error goes
// to otel.Handle, and the function records nothing.
func (t Telemetry) FinishRecorder() func(flow.FinishedRun) {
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
			attribute.String("mongostore.flow.status", run.Status),
		)
		count.Add(context.Background(), 1, attributes)
		duration.Record(context.Background(), run.Duration.Seconds(), attributes)
	}
}
