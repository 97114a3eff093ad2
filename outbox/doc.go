// Package outbox implements the transactional outbox pattern on MongoDB. It stores events in the same
// transaction as your own writes, so that both commit or neither does, and then delivers each event to the
// handlers subscribed to its type.
//
//	type OrderPlaced struct {
//		OrderID string `json:"order_id"`
//	}
//
//	func (OrderPlaced) EventType() string { return "order.placed.v1" }
//
//	store, err := outbox.New(client, outbox.Config{Logger: slog.Default()})
//	err = store.Setup(ctx)
//	bus, err := outbox.NewBus(store, outbox.BusConfig{})
//
//	err = outbox.Subscribe(bus, "mailer", func(ctx context.Context, e outbox.Event[OrderPlaced]) error {
//		return mail(ctx, e.Payload.OrderID, e.ID)
//	}, outbox.SubscribeOptions{})
//
//	err = store.Transaction(ctx, func(ctx context.Context) error {
//		if _, err := orders.InsertOne(ctx, order); err != nil {
//			return err
//		}
//		return bus.Publish(ctx, outbox.PublishOptions{Key: order.CustomerID}, OrderPlaced{order.ID})
//	})
//
//	err = bus.Run(ctx) // blocks until ctx is done
//
// Delivery is at least once, and events with the same key are delivered in commit order. The package requires
// a replica set; a single member is enough.
//
// # Publishing
//
// Name the callback's context ctx, as above, so that it shadows the outer context, which does not carry the
// session. Return server errors from the callback: it is retried after a write conflict, so its side effects
// outside the transaction must be safe to repeat. You can also publish in a transaction that you manage
// yourself, with mongo.NewSessionContext or Session.WithTransaction.
//
// Publishing creates one [Delivery] for each subscribed handler that the publishing process knows. Every
// publisher must therefore subscribe all handlers, passing a nil function for those that run in other
// processes.
//
// # Delivery
//
// A handler completes a delivery by returning nil. If it returns an error, the delivery is retried with
// backoff. By default a delivery that has failed for a week becomes a dead letter. [Store.Requeue] retries
// dead letters, and [Store.Discard] drops them permanently.
//
// A handler may receive an event more than once, after a crash or a lost lease. Either deduplicate by event
// ID, or set [SubscribeOptions].Transactional, which commits the completion of the delivery and the writes
// that the handler makes with its ctx in one transaction.
//
// Each handler receives the events of a key one at a time and in commit order, across all processes. A
// failing event blocks later events with the same key; a dead letter does not. Events without a key are
// unordered.
//
// # Leases
//
// A claimed delivery is leased for 30 s by default, and the bus renews the lease. Every write checks the
// lease token, so a worker that has lost its lease cannot modify the delivery. An expired lease remains
// usable until another worker claims the delivery. Each process measures time with its own [Config].Clock;
// clocks may differ by up to a quarter of the lease duration.
//
// # Use with package mongostore
//
// [Bus.Forward] returns an Outbox handler for a mongostore.Relay, which publishes the events that
// executions emit to the subscribers of the bus. A commit of an execution can also join a
// transaction: mongostore's Store.Commit and [Store.Append] commit together or not at all when given that
// transaction's ctx.
//
// # Limits
//
//   - Publishers to the same key are serialized, because each transaction increments the key's
//     sequence counter. On hot keys, append first, keep transactions short, and publish in batches.
//   - Handlers are normally notified of new events immediately, in any process. Events that send no
//     notification, such as those published in a transaction that [Store.Transaction] did not
//     start, are found by polling, within [BusConfig].PollEvery.
//   - If a publisher or worker crashes between two commands, a key may stall for about a second,
//     until a claim repairs it.
//   - If a process is killed inside a transaction, the server keeps the transaction open for up to
//     transactionLifetimeLimitSeconds (60 by default), plus the delay of its periodic check. Until
//     then its writes stay locked: the keys it published to, the delivery it was completing, and
//     your own documents. Other transactions that write any of them are blocked.
//   - A transactional handler that ignores its ctx and runs past its Timeout may overlap with the
//     next attempt. Its writes are not committed.
//   - An event, including its payload, is limited to 16 MiB minus 64 KiB. The payload is stored
//     once per event, not once per delivery.
package outbox
