package stored

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
)

// Executions is what the reads of the API give, in a form that is the same in every
// release: only the fields that are named here.
type Executions struct {
	Loaded      map[string]Order
	Handled     map[string][]string // by execution, of the events that were asked for
	Listed      map[string][]string // by filter
	Rows        []row
	Traces      map[string][]string
	Inspected   map[string]inspection
	Outbox      []event
	Spawns      []spawn
	Timers      []timer
	DeadLetters []letter
	Stats       counts
}

type row struct {
	ID, DefinitionID, ParentID, Status, Outcome, ActivePath string
	Version                                                 int64
	UpdatedAt, FinishedAt                                   time.Time
}

type counts struct {
	Pending, Due, Leased, Dead int64
	OldestDue                  time.Time
}

type event struct {
	ID, Target, Event string
	Seq               int64
}

type spawn struct {
	ID, Parent, Child, RootPath, Input string
	Seq                                int64
}

type timer struct {
	ID, Path string
	FireAt   time.Time
}

type letter struct {
	ID, Cause string
	Attempts  int
	BuriedAt  time.Time
}

type inspection struct {
	Data             []byte
	Owes             []string
	Dead             []letter
	Trace            []string
	Processed, Bytes int
	LeasedUntil      time.Time
}

// IDs are the executions that were written; others were purged and deleted, or have only a trace.
var IDs = []string{"leased", "retrying", "released", "dead", "full", "owing", "timers", "traced"}

// ReadExecutions calls every read of the store, as of Now.
func ReadExecutions(ctx context.Context, client *mongo.Client, database, prefix string) (*Executions, error) {
	store, err := mongostore.New(client, Config(database, prefix, mongostoretest.NewClock(Now)))
	if err != nil {
		return nil, err
	}
	r := &reader{ctx: ctx, store: store, seen: &Executions{
		Loaded: map[string]Order{}, Handled: map[string][]string{}, Listed: map[string][]string{},
		Traces: map[string][]string{}, Inspected: map[string]inspection{},
	}}
	for _, id := range IDs {
		r.one(id)
	}
	r.lists()
	r.sweeps()
	r.dead()
	return r.seen, r.err
}

type reader struct {
	ctx   context.Context
	store *mongostore.Store
	seen  *Executions
	err   error
}

func (r *reader) do(err error) {
	if r.err == nil {
		r.err = err
	}
}

func (r *reader) one(id string) {
	var o Order
	r.do(r.store.Load(r.ctx, id, &o))
	r.seen.Loaded[id] = o
	for _, e := range []string{"event-0", "event-10", "last", "never"} {
		handled, err := r.store.IsProcessed(r.ctx, id, e)
		r.do(err)
		var again Order
		seen, err := r.store.LoadForEvent(r.ctx, id, e, &again)
		r.do(err)
		if handled != seen || again.Version != o.Version {
			r.do(fmt.Errorf("%s, event %s: IsProcessed says %t, LoadForEvent %t", id, e, handled, seen))
		}
		if handled {
			r.seen.Handled[id] = append(r.seen.Handled[id], e)
		}
	}
	r.trace(id)
	r.inspect(id)
}

func (r *reader) trace(id string) {
	var steps []bson.Raw
	r.do(r.store.ReadTrace(r.ctx, id, &steps))
	r.seen.Traces[id] = texts(steps)
}

func (r *reader) inspect(id string) {
	in, err := r.store.Inspect(r.ctx, id)
	if r.do(err); err != nil {
		return
	}
	r.do(in.Summary.Err)
	seen := inspection{
		Data: in.Data, Dead: letters(in.Dead), Trace: texts(in.Trace),
		Processed: in.Processed, Bytes: in.Bytes, LeasedUntil: in.LeasedUntil,
	}
	for _, e := range in.Spawns {
		seen.Owes = append(seen.Owes, e.EntryID())
	}
	for _, e := range in.Outbox {
		seen.Owes = append(seen.Owes, e.EntryID())
	}
	for _, e := range in.Timers {
		seen.Owes = append(seen.Owes, e.EntryID())
	}
	r.seen.Inspected[id] = seen
}

func (r *reader) lists() {
	for name, opts := range map[string]mongostore.ListOptions{
		"done": {Statuses: []string{"DONE"}}, "running orders": {DefinitionID: "orders", Statuses: []string{"RUNNING"}},
		"children": {ParentID: "owing"}, "roots": {RootsOnly: true}, "prefix": {IDPrefix: "re"},
		"updated before": {UpdatedBefore: Now.Add(-24*time.Hour + 10*time.Second)}, "finished": {FinishedBefore: Now},
	} {
		for row, err := range r.store.All(r.ctx, opts) {
			r.do(err)
			r.seen.Listed[name] = append(r.seen.Listed[name], row.ID)
		}
	}
	page, err := r.store.List(r.ctx, mongostore.ListOptions{})
	if r.do(err); err != nil {
		return
	}
	for _, s := range page.Items {
		r.do(s.Err)
		r.seen.Rows = append(r.seen.Rows, row{
			ID: s.ID, DefinitionID: s.DefinitionID, ParentID: s.ParentID, Status: s.Status, Outcome: s.Outcome,
			ActivePath: s.ActivePath, Version: s.Version, UpdatedAt: s.UpdatedAt, FinishedAt: s.FinishedAt,
		})
	}
}

func (r *reader) sweeps() {
	events, err := r.store.PendingOutbox(r.ctx, 0)
	r.do(err)
	for _, e := range events {
		var text json.RawMessage // exact, whatever numbers it has
		r.do(e.Decode(&text))
		r.seen.Outbox = append(r.seen.Outbox, event{ID: e.EntryID(), Target: e.TargetID, Seq: e.Seq, Event: string(text)})
	}
	children, err := r.store.PendingSpawns(r.ctx, 0)
	r.do(err)
	for _, e := range children {
		r.seen.Spawns = append(r.seen.Spawns, spawn{ID: e.EntryID(), Parent: e.ParentID, Child: e.ChildID, RootPath: e.RootPath, Seq: e.Seq, Input: text(e.Input)})
	}
	timers, err := r.store.DueTimers(r.ctx, time.Date(9999, 12, 31, 23, 0, 0, 0, time.UTC), 0)
	r.do(err)
	for _, t := range timers {
		r.seen.Timers = append(r.seen.Timers, timer{ID: t.EntryID(), Path: t.Path, FireAt: t.FireAt})
	}
}

func (r *reader) dead() {
	page, err := r.store.DeadLetters(r.ctx, mongostore.DeadLetterOptions{})
	if r.do(err); err == nil {
		r.seen.DeadLetters = letters(page.Items)
	}
	s, err := r.store.Stats(r.ctx)
	r.do(err)
	r.seen.Stats = counts{Pending: s.Pending, Due: s.Due, Leased: s.Leased, Dead: s.Dead, OldestDue: s.OldestDue}
	r.trace("stub")
	r.inspect("stub")
}

func letters(dead []mongostore.DeadLetter) []letter {
	var all []letter
	for _, d := range dead {
		all = append(all, letter{ID: d.Entry.EntryID(), Cause: d.Cause, Attempts: d.Attempts, BuriedAt: d.BuriedAt})
	}
	return all
}

func texts(docs []bson.Raw) []string {
	var all []string
	for _, doc := range docs {
		all = append(all, text(doc))
	}
	return all
}

// text is canonical Extended JSON, which keeps every type.
func text(doc bson.Raw) string {
	data, err := bson.MarshalExtJSON(doc, true, false)
	if err != nil {
		return err.Error()
	}
	return string(data)
}
