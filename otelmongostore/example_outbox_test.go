package otelmongostore_test

import (
	"context"
	"fmt"

	"github.com/execstore/mongostore/otelmongostore"
	"github.com/execstore/mongostore/outbox"
)

// OrderPlaced is an example event.
type OrderPlaced struct {
	OrderID string `json:"order_id"`
}

// EventType implements outbox.Payload.
func (OrderPlaced) EventType() string { return "order.placed.v1" }

func subscribe(bus *outbox.Bus) error {
	return otelmongostore.Subscribe(telemetry, bus, "mailer", mail, outbox.SubscribeOptions{})
}

func publish(ctx context.Context, bus *outbox.Bus, placed OrderPlaced) error { // call in a transaction
	return bus.Publish(ctx, outbox.PublishOptions{Headers: telemetry.Headers(ctx)}, placed)
}

func mail(_ context.Context, e outbox.Event[OrderPlaced]) error {
	fmt.Println("sending email for order", e.Payload.OrderID)
	return nil
}

// With package outbox, the event's headers carry the trace context.
func ExampleSubscribe() {
	_ = subscribe
	_ = publish
}
