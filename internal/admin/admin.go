// Package admin gives the monitor, the command-line tool and mongostoretest extra queries on the stores, such as a list of the statuses in
// use. The stores do not export these queries, to keep the public API small. The package also holds the rules that the monitor and the tool
// share. Each program has its own wording and layout.
package admin

import (
	"context"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/outbox"
)

type (
	// Pending identifies an execution or an outbox delivery that has undelivered work.
	Pending = hook.Pending
	// ActiveCounts counts one handler's claimable and claimed deliveries.
	ActiveCounts = hook.ActiveCounts
	// NameCount is a status or a workflow definition, with the number of executions that have it.
	NameCount = hook.NameCount
	// Leased is an execution that a relay is working on.
	Leased = hook.Leased[mongostore.Summary, mongostore.Entry]
)

// Executions is an execution store with its admin queries.
type Executions struct {
	*mongostore.Store
	executionQueries
}

// Deliveries is an outbox store with its admin queries.
type Deliveries struct {
	*outbox.Store
	deliveryQueries
}

// ForStore wraps an execution store to expose its internal queries. It returns nil if store is nil.
func ForStore(store *mongostore.Store) *Executions {
	if store == nil {
		return nil
	}
	return &Executions{store, hook.ExecutionQueries(store).(executionQueries)}
}

// ForRelay returns the store of relay with its admin queries.
func ForRelay(relay *mongostore.Relay) *Executions {
	store, queries := hook.RelayQueries(relay)
	return &Executions{store.(*mongostore.Store), queries.(executionQueries)}
}

// ForOutbox wraps an outbox store to expose its internal queries. It returns nil if store is nil.
func ForOutbox(store *outbox.Store) *Deliveries {
	if store == nil {
		return nil
	}
	return &Deliveries{store, hook.DeliveryQueries(store).(deliveryQueries)}
}

// ForBus wraps the store of an outbox bus to expose internal queries, including those that need the handlers.
func ForBus(bus *outbox.Bus) *Deliveries {
	store, queries := hook.BusQueries(bus)
	return &Deliveries{store.(*outbox.Store), queries.(deliveryQueries)}
}

// KeepStoredSettings returns a context for tools, whose Config is not that of the application. With it, Setup and Shard do not overwrite
// the stored settings with the tool's Config, and Adopt leaves the finish times of executions unchanged.
func KeepStoredSettings(ctx context.Context) context.Context { return hook.KeepStoredSettings(ctx) }

type skipSleepingKey struct{}

// SkipSleepingRuns returns a context with which flow.Engine.Stats does not read the runs that only wait for a later timer, of which a queue
// may have millions. Stats.Pending then omits those runs. Stats.Leased can omit a terminated run whose step has yet to return.
func SkipSleepingRuns(ctx context.Context) context.Context {
	return context.WithValue(ctx, skipSleepingKey{}, true)
}

// SkipsSleepingRuns reports whether ctx derives from SkipSleepingRuns.
func SkipsSleepingRuns(ctx context.Context) bool { return ctx.Value(skipSleepingKey{}) != nil }

type unreadableKey struct{}

// WithUnreadableStore returns a request context that makes the monitor's overview say that a store is left out,
// because the database user may not read its main collection.
func WithUnreadableStore(ctx context.Context, collection string) context.Context {
	return context.WithValue(ctx, unreadableKey{}, collection)
}

// UnreadableStore returns the collection that was passed to WithUnreadableStore, or "".
func UnreadableStore(ctx context.Context) string {
	collection, _ := ctx.Value(unreadableKey{}).(string)
	return collection
}

type unlistedKey struct{}

// WithUnlistedQueues returns a request context that makes the monitor's overview say that queues may be left out. reason is a clause
// without a final period, such as "this user may not list the collections".
func WithUnlistedQueues(ctx context.Context, reason string) context.Context {
	return context.WithValue(ctx, unlistedKey{}, reason)
}

// UnlistedQueues returns the reason that was passed to WithUnlistedQueues, or "".
func UnlistedQueues(ctx context.Context) string {
	reason, _ := ctx.Value(unlistedKey{}).(string)
	return reason
}
