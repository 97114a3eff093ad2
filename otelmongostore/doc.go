// Package otelmongostore instruments mongostore with OpenTelemetry. It stores a request's trace context with
// the commit, so that handlers continue the trace, even in another process days later. It also records
// handler latency and errors, and reports the backlog.
//
//	var telemetry otelmongostore.Telemetry // the global providers of package otel
//
//	store, err := mongostore.New(client, mongostore.Config{Carry: telemetry.Carry, Logger: slog.Default()})
//	relay, err := store.NewRelay(telemetry.Handlers(handlers), mongostore.RelayConfig{})
//	_, err = telemetry.Watch(store)
//
// With package outbox, the event's headers carry the trace context:
//
//	err = otelmongostore.Subscribe(telemetry, bus, "mailer", mail, outbox.SubscribeOptions{})
//	err = bus.Publish(ctx, outbox.PublishOptions{Headers: telemetry.Headers(ctx)}, OrderPlaced{order.ID})
//	_, err = telemetry.WatchOutbox(events)
//
// With package flow, each attempt of a step joins the trace of the request that started the run:
//
//	engine, err := flow.New(store, flow.Options{Interceptor: telemetry.StepInterceptor, OnFinish: telemetry.FinishRecorder()})
//	_, err = telemetry.WatchEngine(engine) // the backlog, and failing runs
//	_, err = telemetry.WatchLimits(engine) // if it has Options.Limits
//
// Names and units follow the semantic conventions for messaging, where those define any. The conventions are
// not yet stable, so names may change with a release of this module. Metrics have no ID or attempt
// attributes, which keeps their cardinality bounded.
//
// In all text of spans and metrics, invalid UTF-8 is replaced by U+FFFD. Text longer than
// 4,096 bytes is cut there and ends with "...". An exporter would otherwise drop a whole batch for one invalid string.
// Text that your handler adds to its span is not changed.
//
// To use another telemetry system, build on the library's Observe callbacks, Stats methods and Config.Carry directly.
package otelmongostore
