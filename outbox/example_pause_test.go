package outbox_test

import (
	"context"
	"fmt"

	"github.com/execstore/mongostore/outbox"
)

// exampleShipping returns a bus whose handler "shipping" has one event to deliver.
func exampleShipping(ctx context.Context) (store *outbox.Store, bus *outbox.Bus, done func()) {
	client, database, done := exampleDatabase()
	store, err := outbox.New(client, outbox.Config{Database: database})
	check(err)
	check(store.Setup(ctx))
	bus, err = outbox.NewBus(store, outbox.BusConfig{})
	check(err)
	check(outbox.Subscribe(bus, "shipping", func(_ context.Context, e outbox.Event[OrderPlaced]) error {
		fmt.Println("shipped", e.Payload.OrderID)
		return nil
	}, outbox.SubscribeOptions{}))
	check(store.Transaction(ctx, func(ctx context.Context) error {
		return bus.Publish(ctx, outbox.PublishOptions{}, OrderPlaced{OrderID: "order-1"})
	}))
	return store, bus, done
}

// This example holds back a handler's events while its carrier is down.
func ExampleStore_PauseHandler() {
	ctx := context.Background()
	store, bus, done := exampleShipping(ctx)
	defer done()

	_, err := store.PauseHandler(ctx, "shipping", "the carrier is down")
	check(err)
	delivered, err := bus.Drain(ctx)
	check(err)
	backlog, err := store.Backlog(ctx)
	check(err)
	fmt.Println("delivered:", delivered, "paused:", backlog.Paused)
	// Output: delivered: 0 paused: 1
}

func ExampleStore_ResumeHandler() {
	ctx := context.Background()
	store, bus, done := exampleShipping(ctx)
	defer done()
	_, err := store.PauseHandler(ctx, "shipping", "the carrier is down")
	check(err)

	_, err = store.ResumeHandler(ctx, "shipping")
	check(err)
	_, err = bus.Drain(ctx)
	check(err)
	// Output: shipped order-1
}

func ExampleStore_PausedHandlers() {
	ctx := context.Background()
	store, _, done := exampleShipping(ctx)
	defer done()
	_, err := store.PauseHandler(ctx, "shipping", "the carrier is down")
	check(err)

	pauses, err := store.PausedHandlers(ctx)
	check(err)
	for _, pause := range pauses {
		fmt.Printf("%s: %s\n", pause.Name, pause.Reason)
	}
	// Output: shipping: the carrier is down
}
