package main

import (
	"context"
	"encoding/json"
	"fmt"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// FinalState is the content of the database after a run: all executions, the ledger, and the pending entries
// that the store's queries return.
type FinalState struct {
	Orders   map[string]Stored[*Order]
	Accounts map[string]Stored[*Account]
	Parcels  map[string]Stored[*Parcel]
	Ledger   []Posting
	Queried  Pending
}

// Stored is an execution as read from the store.
type Stored[M Machine] struct {
	Machine M
	Trace   []TraceStep
	Pending Pending
}

// Pending counts the entries that await delivery.
type Pending struct{ Outbox, Spawns, Timers int }

// countPending counts up to limit pending entries of each kind, including timers that are not due yet.
func countPending(ctx context.Context, store *mongostore.Store, limit int) (Pending, error) {
	timers, err := store.DueTimers(ctx, time.Now().AddDate(1, 0, 0), limit)
	if err != nil {
		return Pending{}, err
	}
	spawns, err := store.PendingSpawns(ctx, limit)
	if err != nil {
		return Pending{}, err
	}
	outbox, err := store.PendingOutbox(ctx, limit)
	return Pending{Outbox: len(outbox), Spawns: len(spawns), Timers: len(timers)}, err
}

// readFinalState reads the whole database. The workers must have stopped.
func readFinalState(ctx context.Context, store *mongostore.Store, ledger *Ledger) (*FinalState, error) {
	var ids []string
	for row, err := range store.All(ctx, mongostore.ListOptions{}) {
		if err != nil {
			return nil, err
		}
		if row.Err != nil {
			return nil, row.Err
		}
		ids = append(ids, row.ID)
	}
	state := &FinalState{Orders: map[string]Stored[*Order]{}, Accounts: map[string]Stored[*Account]{}, Parcels: map[string]Stored[*Parcel]{}}
	var mu sync.Mutex
	err := runParallel(len(ids), func(i int) error {
		in, err := store.Inspect(ctx, ids[i])
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		return state.add(ids[i], in)
	})
	if err != nil {
		return nil, err
	}
	if state.Ledger, err = ledger.Postings(ctx); err != nil {
		return nil, err
	}
	state.Queried, err = countPending(ctx, store, 1000)
	return state, err
}

func (state *FinalState) add(id string, in *mongostore.Inspection) error {
	m, err := newMachine(id)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(in.Data, m); err != nil {
		return fmt.Errorf("%s: %w", id, err)
	}
	trace := make([]TraceStep, len(in.Trace))
	for i, raw := range in.Trace {
		if err := bson.Unmarshal(raw, &trace[i]); err != nil {
			return fmt.Errorf("%s: trace step %d: %w", id, i, err)
		}
	}
	pending := Pending{Outbox: len(in.Outbox), Spawns: len(in.Spawns), Timers: len(in.Timers)}
	switch m := m.(type) {
	case *Order:
		state.Orders[id] = Stored[*Order]{m, trace, pending}
	case *Account:
		state.Accounts[id] = Stored[*Account]{m, trace, pending}
	case *Parcel:
		state.Parcels[id] = Stored[*Parcel]{m, trace, pending}
	}
	return nil
}

// forEachExecution calls visit for every order, account and parcel.
func (state *FinalState) forEachExecution(visit func(h *mongostore.Header, trace []TraceStep, p Pending)) {
	for _, o := range state.Orders {
		visit(&o.Machine.Header, o.Trace, o.Pending)
	}
	for _, a := range state.Accounts {
		visit(&a.Machine.Header, a.Trace, a.Pending)
	}
	for _, p := range state.Parcels {
		visit(&p.Machine.Header, p.Trace, p.Pending)
	}
}
