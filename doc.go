// Package mongostore stores the state of workflows, state machines, sagas and agents in MongoDB. To write a workflow as
// a Go function, use package flow, which builds on this one.
//
// An [Execution] is one instance of a workflow: a struct of yours that embeds [Header], stored as one document. A
// commit atomically writes the struct (its snapshot) and any new entries: events, timers and spawns, which are requests
// to create a child execution. A [Relay] then delivers the entries to your handlers. A standalone mongod is enough.
//
//	type Order struct {
//		mongostore.Header
//		Cents int `json:"cents"`
//	}
//
//	// Error handling is omitted. This store delivers only events. To use spawns
//	// and timers too, leave RelayKinds unset and give the relay all three handlers.
//	cfg := mongostore.Config{Database: "shop", RelayKinds: mongostore.KindOutbox}
//	store, err := mongostore.Connect(ctx, "mongodb://localhost:27017", cfg)
//	err = store.Setup(ctx)
//
//	var order Order
//	opts := mongostore.UpdateOptions{EventID: "payment-7", Create: true} // a repeat of this event is skipped
//	_, err = store.Update(ctx, "order-1", &order, opts, func(ch *mongostore.Changes) error {
//		order.Cents += 4200
//		ch.Emits = []mongostore.Emit{{TargetID: "parcel-1", Event: "paid"}}
//		return nil
//	})
//
//	relay, err := store.NewRelay(mongostore.Handlers{
//		Outbox: func(ctx context.Context, e mongostore.OutboxEntry) error {
//			return ship(ctx, e.TargetID, e.EntryID()) // ship must deduplicate by the entry's ID
//		},
//	}, mongostore.RelayConfig{})
//	err = relay.Run(ctx) // delivers until ctx ends
//
// # Writing and reading
//
// Most callers want [Store.Update], which loads, runs your function and commits, and starts over if another writer
// committed first. [Store.Load] and [Store.Commit] are its two halves. On a replica set, all three can join your
// transaction; see docs/store/commits.md#transactions.
//
// [Store.List] finds executions, [Store.Inspect] returns a whole document, and [Store.Purge] deletes finished
// executions.
//
// # Delivery
//
// Any number of relays in any number of processes share the work. Delivery is at least once, so [Handlers] must be
// idempotent: pass the entry's EntryID to Update as the EventID, and create children with [Store.CreateChild].
//
// A failed entry is retried with backoff, and blocks the execution's later entries; [Store.Stuck] lists such entries.
// After a week of failures, or at once for a [Permanent] error, the entry becomes a dead letter; see
// [Store.DeadLetters] and [Store.Requeue].
//
// Names such as [OutboxEntry] refer to the events of an execution. Package outbox is a separate store, for events that
// you write in a transaction with your own collections. Package mongostoretest finds handlers that are not idempotent.
//
// # Manual
//
// docs/store.md is the tutorial. docs/store/commits.md and docs/maximum-sizes.md have the caveats and the limits.
// docs/store/relay.md covers delivery, and docs/workers.md retries, crashes and stopping.
package mongostore
