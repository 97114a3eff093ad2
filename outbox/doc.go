// Package outbox keeps events in your own MongoDB transaction, and delivers each to the
// handlers that subscribed to it. A change in your collections and its event are stored both,
// or neither.
//
//	type OrderPlaced struct {
//		OrderID string `json:"order_id"`
//	}
//
//	func (OrderPlaced) EventType() string { return "order.placed.v1" }
//
//	store, err := outbox.New(client, outbox.Config{})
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
//	err = bus.Run(ctx) // until ctx ends
//
// Every handler gets each event at least once, and the events of one key in the order of their
// commits. The package needs a replica set; one member is enough.
//
// # Publishing
//
// Call both contexts ctx, as above, so that the inner one, which carries the session, hides the
// outer. Return errors of the server as they are, because the function runs again after a
// conflict. What it does outside the transaction must bear that. A transaction of your own
// serves as well: mongo.NewSessionContext, or WithTransaction of a session.
//
// Each delivery is made for the handlers that the publishing process knows. So every
// process subscribes all handlers, with a nil function for those that run elsewhere.
//
// # Delivery
//
// A handler that returns nil completes the delivery. One that returns an error gets it again,
// later. After a week of errors the delivery is a dead letter, which [Store.Requeue] puts back
// and [Store.Discard] gives up for good.
//
// A handler may see an event again: after a crash, or when its lease was lost. Deduplicate by
// the event's id. Or subscribe with Transactional: then what the handler writes with its ctx
// and the completion are one transaction.
//
// Per handler and key, events are delivered in the order in which their transactions
// committed, one at a time, over all processes. A failing event holds back those after
// it; a dead one does not. Events without a key have no order.
//
// # Leases
//
// A claimed delivery is leased for 30 s, and the bus renews that. A worker that has lost its
// lease cannot change the delivery any more, because every write carries the lease's token. A
// lease that has run out counts as long as nobody else took it. Time is [Config].Clock of each
// process; the clocks may differ by a quarter of a lease.
//
// # Beside the root package
//
// [Bus.Forward] is a handler for the Outbox of a mongostore.Relay: what an execution emits
// then reaches all who subscribed here. A commit of an execution can join a transaction, too:
// what mongostore's Store.Commit and Append write with one ctx is stored both, or neither.
//
// # Limits
//
//   - Publishers of one key wait for each other, because its number is part of the transaction.
//     On hot keys append first, keep the transaction short, and publish several at once.
//   - Handlers start at once, in any process. What one was not woken for, such as an event of a
//     transaction that Store.Transaction did not run, it finds by polling, within
//     BusConfig.PollEvery.
//   - After a crash between two commands of a publisher or a worker, a key may wait for
//     about a second, until somebody claims and finds it.
//   - A process that is killed inside a transaction leaves that open on the server until
//     transactionLifetimeLimitSeconds, 60 by default. So long all that it wrote is locked: the
//     keys that it published to, the delivery that it was completing, and documents of yours,
//     with all transactions that write them too.
//   - A transactional handler that goes on after its Timeout, without a look at its ctx, can
//     run beside the next try; it commits nothing then.
//   - A delivery holds no payload; its event does, of up to 16 MiB less 64 KiB.
package outbox
