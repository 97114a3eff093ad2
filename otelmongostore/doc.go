// Package otelmongostore gives what mongostore does to OpenTelemetry: traces that go on from a
// request over its commit to the handler, in another process and days later; how long handlers
// take, and what fails; and how much waits.
//
//	var telemetry otelmongostore.Telemetry // the global providers of package otel
//
//	store, err := mongostore.New(client, mongostore.Config{Carry: telemetry.Carry})
//	relay, err := store.NewRelay(telemetry.Handlers(handlers), mongostore.RelayConfig{})
//	_, err = telemetry.Watch(store)
//
// With package outbox the headers of an event carry the trace:
//
//	err = otelmongostore.Subscribe(telemetry, bus, "mailer", mail, outbox.SubscribeOptions{})
//	err = bus.Publish(ctx, outbox.PublishOptions{Headers: telemetry.Headers(ctx)}, OrderPlaced{order.ID})
//	_, err = telemetry.WatchOutbox(events)
//
// Names and units are those of the semantic conventions for messaging, where they have any. They
// are in development still, and may change with a release of this module. No metric has an id
// or an attempt among its attributes, so their number does not grow.
//
// In all text of spans and metrics, invalid UTF-8 is replaced by U+FFFD. Text longer than
// 4,096 bytes is cut there and ends with "...".
package otelmongostore
