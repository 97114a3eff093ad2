// Package admin gives the monitor, the command-line tool and mongostoretest extra queries on the stores, such
// as a list of the statuses in use. The stores do not export these queries, to keep the public API small.
package admin

import (
	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin/hook"
	"github.com/execstore/mongostore/outbox"
)

type (
	// Pending is an execution with pending entries, or a pending delivery.
	Pending = hook.Pending
	// ActiveCounts counts one handler's claimable and claimed deliveries.
	ActiveCounts = hook.ActiveCounts
	// NameCount is the number of executions with a status or definition.
	NameCount = hook.NameCount
	// Queries are the admin queries that both stores have.
	Queries = hook.Queries[mongostore.Clock]

	executionQueries = hook.ExecutionQueries[mongostore.Clock, mongostore.Stats, mongostore.PurgeOptions]
	deliveryQueries  = hook.DeliveryQueries[mongostore.Clock, outbox.Delivery, outbox.Page, outbox.ListOptions, outbox.StuckOptions]
)

var (
	executionQueryProvider = hook.Lookup[mongostore.Store, mongostore.Relay, executionQueries]()
	deliveryQueryProvider  = hook.Lookup[outbox.Store, outbox.Bus, deliveryQueries]()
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

// ForStore adds the admin queries to store. It returns nil if store is nil.
func ForStore(store *mongostore.Store) *Executions {
	if store == nil {
		return nil
	}
	return &Executions{store, executionQueryProvider.OfStore(store)}
}

// ForRelay returns the store of relay with its admin queries.
func ForRelay(relay *mongostore.Relay) *Executions {
	store, queries := executionQueryProvider.OfRunner(relay)
	return &Executions{store, queries}
}

// ForOutbox adds the admin queries to store. It returns nil if store is nil.
func ForOutbox(store *outbox.Store) *Deliveries {
	if store == nil {
		return nil
	}
	return &Deliveries{store, deliveryQueryProvider.OfStore(store)}
}

// ForBus returns the store of bus with its admin queries, including those that need the bus's handlers.
func ForBus(bus *outbox.Bus) *Deliveries {
	store, queries := deliveryQueryProvider.OfRunner(bus)
	return &Deliveries{store, queries}
}
