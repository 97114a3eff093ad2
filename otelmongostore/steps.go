package otelmongostore

import (
	"context"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/texts"
)

// StepInterceptor traces the steps of workflows. Use it as flow.Options.Interceptor, and Carry as the store's
// Config.Carry in every process that starts runs. It returns the error of next, and records no metrics.
//
// Each attempt of a step is a span named "step <name>", which the step's ctx carries. Its parent is the span that started
// the run or, for a child run, its oldest ancestor. If there is no such span, or if NewTraces is set, the attempt starts
// a new trace. A replayed step has no span.
func (t Telemetry) StepInterceptor(ctx context.Context, step flow.StepInfo, next func(context.Context) error) (err error) {
	ctx, span := t.startStepSpan(ctx, step)
	err = errHandlerDidNotReturn
	defer func() {
		if err != nil {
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
	engineSpan := trace.SpanContextFromContext(ctx)
	ctx = t.propagator().Extract(trace.ContextWithSpanContext(ctx, trace.SpanContext{}), propagation.MapCarrier(step.Carried))
	options := []trace.SpanStartOption{
		trace.WithAttributes(sanitizeAttributes(t.Attributes...)...),
		trace.WithAttributes(sanitizeAttributes(
			attribute.String("mongostore.flow.run.id", step.RunID), attribute.String("mongostore.flow.workflow", step.Workflow),
			attribute.String("mongostore.flow.step", step.Step), attribute.Int("mongostore.flow.attempt", step.Attempt),
		)...),
		trace.WithLinks(linksToValidSpans(trace.SpanContextFromContext(ctx), engineSpan)...),
	}
	if t.NewTraces {
		options = append(options, trace.WithNewRoot())
	}
	return t.tracer().Start(ctx, texts.Truncate("step "+step.Step), options...)
}
