package otelmongostore

import (
	"context"
	"errors"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/texts"
)

// StepInterceptor traces the steps of workflows. Use it as flow.Options.Interceptor, and Carry as the store's
// Config.Carry in every process that starts runs. It returns the error of next, and records no metrics.
//
// Each attempt of a step is a span named "step <name>", which the step's ctx carries. Its parent is the span of the request that started
// the run. If there is no such span, or if NewTraces is set, the attempt starts a new trace. An error or a panic sets the span's status and
// error.type, unless the error follows an interruption by Cancel, Terminate or the run's timeout.
//
// Actions, their undo functions and flow.Keep have spans too. Waits and replayed steps have none. See docs/observability.md#spans-of-steps.
func (t Telemetry) StepInterceptor(ctx context.Context, step flow.StepInfo, next func(context.Context) error) (err error) {
	ctx, span := t.startStepSpan(ctx, step)
	err = errHandlerDidNotReturn
	defer func() {
		switch {
		case err == nil:
		case !errors.Is(err, errHandlerDidNotReturn) && errors.Is(context.Cause(ctx), flow.ErrCancelled):
			span.SetAttributes(attribute.Bool("mongostore.flow.interrupted", true))
		default:
			recordError(span, err)
		}
		span.End()
	}()
	err = next(ctx)
	return err
}

// startStepSpan starts the span of a step attempt. A span in ctx becomes a link, not the parent: that span covers
// Engine.Run, so as the parent it would put all workflow runs in one trace.
func (t Telemetry) startStepSpan(ctx context.Context, step flow.StepInfo) (context.Context, trace.Span) {
	const maxKept = 100 // bounds the span's size, because collectors reject large batches
	engineSpan := trace.SpanContextFromContext(ctx)
	ctx = t.propagator().Extract(trace.ContextWithSpanContext(ctx, trace.SpanContext{}), propagation.MapCarrier(step.Carried))
	name := "step " + step.Step
	details := []attribute.KeyValue{attribute.Int("mongostore.flow.attempt", step.Attempt)}
	action := attribute.String("mongostore.flow.action", step.Action)
	switch {
	case len(step.Kept) > 0: // a flow.Keep, which has no attempt number
		name = step.Step
		details = []attribute.KeyValue{attribute.StringSlice("mongostore.flow.kept", step.Kept[:min(len(step.Kept), maxKept)])}
	case step.Undo:
		name = step.Step
		details = append(details, action)
	case step.Action != "":
		name = "action " + step.Step
		details = append(details, action)
	}
	if key := flow.IdempotencyKey(ctx); key != "" && len(step.Kept) == 0 {
		details = append(details, attribute.String("mongostore.flow.idempotency_key", key))
	}
	options := []trace.SpanStartOption{
		trace.WithAttributes(sanitizeAttributes(t.Attributes...)...),
		trace.WithAttributes(sanitizeAttributes(append(details,
			attribute.String(runIDKey, step.RunID), attribute.String(workflowKey, step.Workflow),
			attribute.String("mongostore.flow.step", step.Step),
		)...)...),
		trace.WithLinks(linksToValidSpans(trace.SpanContextFromContext(ctx), engineSpan)...),
	}
	if t.NewTraces {
		options = append(options, trace.WithNewRoot())
	}
	return t.tracer().Start(ctx, texts.Truncate(name), options...)
}
