package main

import (
	"context"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
)

// Engine applies events to executions. Each event is one commit, which holds the machine's new state, its
// emitted events, spawns and timers, the event's ID for deduplication, and a trace step. An Engine is safe
// for concurrent use.
type Engine struct {
	Store *mongostore.Store
	Name  string // identifies this process in trace steps
	Stats *Stats
	Now   func() time.Time
}

func newEngine(store *mongostore.Store, name string) *Engine {
	return &Engine{Store: store, Name: name, Stats: new(Stats), Now: time.Now}
}

// TraceStep is the trace record of one commit.
type TraceStep struct {
	Index   int64    `bson:"index"` // set by the store
	At      int64    `bson:"at"`    // Unix microseconds, by the worker's clock
	Worker  string   `bson:"worker"`
	Event   string   `bson:"event"`
	EventID string   `bson:"event_id"`
	Order   string   `bson:"order"`
	Node    string   `bson:"node"` // the machine's node after the event
	Did     []string `bson:"did"`  // descriptions of the machine's actions
}

// Deliver applies ev to the execution id, unless the execution has already handled eventID. It reports
// whether ev was applied. The same commit acknowledges acks, which must be entries of that execution.
func (e *Engine) Deliver(ctx context.Context, id, eventID string, ev Event, acks ...mongostore.Entry) (first bool, err error) {
	return e.update(ctx, id, ev, mongostore.UpdateOptions{EventID: eventID}, acks...)
}

// Start is like Deliver, but creates the execution if it does not exist.
func (e *Engine) Start(ctx context.Context, id, eventID string, ev Event) (first bool, err error) {
	return e.update(ctx, id, ev, mongostore.UpdateOptions{EventID: eventID, Create: true})
}

func (e *Engine) update(ctx context.Context, id string, ev Event, opts mongostore.UpdateOptions, acks ...mongostore.Entry) (first bool, err error) {
	m, err := newMachine(id)
	if err != nil {
		return false, err
	}
	runs := 0
	res, err := e.Store.Update(ctx, id, m, opts, func(ch *mongostore.Changes) error {
		runs++
		ch.Acks = acks
		e.apply(m, opts.EventID, ev, ch)
		return nil
	})
	e.Stats.Reruns.Add(int64(max(0, runs-1)))
	return err == nil && !res.Deduplicated, err
}

// CreateChild creates the child execution of spawn, and applies the event in the spawn's input. It reports
// false if the child already existed.
func (e *Engine) CreateChild(ctx context.Context, spawn mongostore.SpawnEntry) (first bool, err error) {
	m, err := newMachine(spawn.ChildID)
	if err != nil {
		return false, err
	}
	var ev Event
	if err := spawn.Decode(&ev); err != nil {
		return false, err
	}
	m.ExecutionHeader().ID = spawn.ChildID
	m.ExecutionHeader().ParentID = spawn.ParentID
	var ch mongostore.Changes
	e.apply(m, spawn.EntryID(), ev, &ch)
	res, err := e.Store.CreateChild(ctx, spawn, m, ch)
	return err == nil && !res.Deduplicated, err
}

// noTransitionNote is the trace note for an event that arrived too late, such as a timer that fired while it
// was being cancelled.
const noTransitionNote = "ignores the event: no transition"

// apply runs one event through the machine and records the effects in ch. After a version conflict, it runs
// again on the reloaded machine.
func (e *Engine) apply(m Machine, eventID string, ev Event, ch *mongostore.Changes) {
	h := m.ExecutionHeader()
	if h.Version == 0 {
		h.DefinitionID = kindOf(h.ID)
		h.Status = statusActive
	}
	s := &Step{Event: ev, Now: e.Now(), header: h, changes: ch}
	if !m.Handle(s) {
		s.note(noTransitionNote) // commit anyway, so that the event is not redelivered
	}
	ch.Trace = TraceStep{
		At: s.Now.UnixMicro(), Worker: e.Name, Event: ev.Name, EventID: eventID,
		Order: ev.Order, Node: h.ActivePath, Did: s.notes,
	}
}

// decodeEvent decodes an entry's event, and adds the entry ID to any error.
func decodeEvent(entry mongostore.OutboxEntry) (Event, error) {
	var ev Event
	if err := entry.Decode(&ev); err != nil {
		return ev, fmt.Errorf("%s: %w", entry.EntryID(), err)
	}
	return ev, nil
}
