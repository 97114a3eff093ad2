// Package outbox implements the transactional outbox pattern on MongoDB. It stores events in the same transaction as your
// own writes, so that both commit or neither does. It then delivers each event to the handlers that are subscribed to its
// type. The package requires a replica set; a single member is enough.
//
//	type OrderPlaced struct {
//		OrderID string `json:"order_id"`
//	}
//
//	func (OrderPlaced) EventType() string { return "order.placed.v1" }
//
//	store, err := outbox.New(client, outbox.Config{Database: "shop"})
//	err = store.Setup(ctx)
//	bus, err := outbox.NewBus(store, outbox.BusConfig{})
//
//	err = outbox.Subscribe(bus, "mailer", func(ctx context.Context, e outbox.Event[OrderPlaced]) error {
//		return mail(ctx, e.Payload.OrderID, e.ID)
//	}, outbox.SubscribeOptions{})
//
//	err = store.Transaction(ctx, func(ctx context.Context) error { // only this inner ctx carries the transaction
//		if _, err := orders.InsertOne(ctx, order); err != nil {
//			return err
//		}
//		return bus.Publish(ctx, outbox.PublishOptions{Key: order.CustomerID}, OrderPlaced{order.ID})
//	})
//
//	err = bus.Run(ctx) // blocks until ctx is done
//
// # Publishing
//
// [Store.Transaction] retries its callback after a write conflict. Return server errors from the callback, and keep other
// side effects out of it.
//
// [Bus.Publish] stores one [Delivery] for each handler of the event's type. [Bus.Run] records its handlers in the database, so
// a program that only publishes needs no call of [Subscribe]. A handler stays recorded until [Store.RetireHandler].
//
// # Delivery
//
// Delivery is at least once: after a crash or a lost lease, a handler may receive an event again. Either deduplicate by
// event ID, or set [SubscribeOptions].Transactional, so that the writes that the handler makes with its ctx commit exactly
// once.
//
// Each handler receives the events of a key one at a time and in commit order, across all processes. Events without a key
// are unordered.
//
// If a handler returns an error, the delivery is retried with backoff, and later events with the same key wait. By default,
// a delivery that has failed for a week becomes a dead letter, which stops blocking its key.
//
// # Other calls
//
//   - [Store.List], [Store.Stuck] and [Store.Backlog] show the state of deliveries.
//   - [Store.Requeue] retries dead letters, and [Store.Discard] drops them.
//   - [Bus.Forward] publishes the events that executions of package mongostore emit.
//   - [Store.Append], [Store.Claim] and [Store.Complete] publish and deliver without a [Bus].
//
// See docs/outbox.md for a tutorial, docs/outbox/ for details, and docs/maximum-sizes.md#outbox for limits.
package outbox
