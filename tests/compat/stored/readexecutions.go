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

// Executions holds the values that ReadExecutions reads. It copies selected fields, so that its JSON encoding
// is the same in every release.
type Executions struct {
	Loaded      map[string]Order
	Handled     map[string][]string // processed event IDs by execution ID
	Listed      map[string][]string // execution IDs by filter name
	Rows        []summaryRow
	Traces      map[string][]string
	Inspected   map[string]inspection
	Outbox      []event
	Spawns      []spawn
	Timers      []timer
	DeadLetters []deadLetter
	Stats       executionStats
}

type summaryRow struct {
	ID, DefinitionID, ParentID, Status, Outcome, ActivePath string
	Version                                                 int64
	UpdatedAt, FinishedAt                                   time.Time
}

type executionStats struct {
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

type deadLetter struct {
	ID, Cause string
	Attempts  int
	BuriedAt  time.Time
}

type inspection struct {
	Data             []byte
	Pending          []string `json:"Owes"` // the key used in the recorded fixtures
	Dead             []deadLetter
	Trace            []string
	Processed, Bytes int
	LeasedUntil      time.Time
}

// IDs lists the fixture's executions, except those that were purged or deleted or have only a trace.
var IDs = []string{"leased", "retrying", "released", "dead", "full", "owing", "timers", "traced"}

// ReadExecutions calls the store's read methods, as of Now.
func ReadExecutions(ctx context.Context, client *mongo.Client, database, prefix string) (*Executions, error) {
	store, err := mongostore.New(client, Config(database, prefix, mongostoretest.NewClock(Now)))
	if err != nil {
		return nil, err
	}
	r := &reader{ctx: ctx, store: store, result: &Executions{
		Loaded: map[string]Order{}, Handled: map[string][]string{}, Listed: map[string][]string{},
		Traces: map[string][]string{}, Inspected: map[string]inspection{},
	}}
	for _, id := range IDs {
		r.readExecution(id)
	}
	r.readLists()
	r.readPending()
	r.readDeadLettersAndStats()
	return r.result, r.err
}

type reader struct {
	ctx    context.Context
	store  *mongostore.Store
	result *Executions
	err    error
}

func (r *reader) keepFirstError(err error) {
	if r.err == nil {
		r.err = err
	}
}

func (r *reader) readExecution(id string) {
	var o Order
	r.keepFirstError(r.store.Load(r.ctx, id, &o))
	r.result.Loaded[id] = o
	for _, e := range []string{"event-0", "event-10", "last", "never"} {
		handled, err := r.store.IsProcessed(r.ctx, id, e)
		r.keepFirstError(err)
		var again Order
		seen, err := r.store.LoadForEvent(r.ctx, id, e, &again)
		r.keepFirstError(err)
		if handled != seen || again.Version != o.Version {
			r.keepFirstError(fmt.Errorf("%s, event %s: IsProcessed returned %t, LoadForEvent returned %t", id, e, handled, seen))
		}
		if handled {
			r.result.Handled[id] = append(r.result.Handled[id], e)
		}
	}
	r.readTrace(id)
	r.inspect(id)
}

func (r *reader) readTrace(id string) {
	var steps []bson.Raw
	r.keepFirstError(r.store.ReadTrace(r.ctx, id, &steps))
	r.result.Traces[id] = extJSONList(steps)
}

func (r *reader) inspect(id string) {
	in, err := r.store.Inspect(r.ctx, id)
	if r.keepFirstError(err); err != nil {
		return
	}
	r.keepFirstError(in.Summary.Err)
	seen := inspection{
		Data: in.Data, Dead: toDeadLetters(in.Dead), Trace: extJSONList(in.Trace),
		Processed: in.Processed, Bytes: in.Bytes, LeasedUntil: in.LeasedUntil,
	}
	for _, e := range in.Spawns {
		seen.Pending = append(seen.Pending, e.EntryID())
	}
	for _, e := range in.Outbox {
		seen.Pending = append(seen.Pending, e.EntryID())
	}
	for _, e := range in.Timers {
		seen.Pending = append(seen.Pending, e.EntryID())
	}
	r.result.Inspected[id] = seen
}

func (r *reader) readLists() {
	for name, opts := range map[string]mongostore.ListOptions{
		"done": {Statuses: []string{"DONE"}}, "running orders": {DefinitionID: "orders", Statuses: []string{"RUNNING"}},
		"children": {ParentID: "owing"}, "roots": {RootsOnly: true}, "prefix": {IDPrefix: "re"},
		"updated before": {UpdatedBefore: Now.Add(-24*time.Hour + 10*time.Second)}, "finished": {FinishedBefore: Now},
	} {
		for row, err := range r.store.All(r.ctx, opts) {
			r.keepFirstError(err)
			r.result.Listed[name] = append(r.result.Listed[name], row.ID)
		}
	}
	page, err := r.store.List(r.ctx, mongostore.ListOptions{})
	if r.keepFirstError(err); err != nil {
		return
	}
	for _, s := range page.Items {
		r.keepFirstError(s.Err)
		r.result.Rows = append(r.result.Rows, summaryRow{
			ID: s.ID, DefinitionID: s.DefinitionID, ParentID: s.ParentID, Status: s.Status, Outcome: s.Outcome,
			ActivePath: s.ActivePath, Version: s.Version, UpdatedAt: s.UpdatedAt, FinishedAt: s.FinishedAt,
		})
	}
}

func (r *reader) readPending() {
	events, err := r.store.PendingOutbox(r.ctx, 0)
	r.keepFirstError(err)
	for _, e := range events {
		var text json.RawMessage // preserves numbers exactly
		r.keepFirstError(e.Decode(&text))
		r.result.Outbox = append(r.result.Outbox, event{ID: e.EntryID(), Target: e.TargetID, Seq: e.Seq, Event: string(text)})
	}
	children, err := r.store.PendingSpawns(r.ctx, 0)
	r.keepFirstError(err)
	for _, e := range children {
		r.result.Spawns = append(r.result.Spawns, spawn{ID: e.EntryID(), Parent: e.ParentID, Child: e.ChildID, RootPath: e.RootPath, Seq: e.Seq, Input: extJSON(e.Input)})
	}
	timers, err := r.store.DueTimers(r.ctx, time.Date(9999, 12, 31, 23, 0, 0, 0, time.UTC), 0)
	r.keepFirstError(err)
	for _, t := range timers {
		r.result.Timers = append(r.result.Timers, timer{ID: t.EntryID(), Path: t.Path, FireAt: t.FireAt})
	}
}

func (r *reader) readDeadLettersAndStats() {
	page, err := r.store.DeadLetters(r.ctx, mongostore.DeadLetterOptions{})
	if r.keepFirstError(err); err == nil {
		r.result.DeadLetters = toDeadLetters(page.Items)
	}
	s, err := r.store.Stats(r.ctx)
	r.keepFirstError(err)
	r.result.Stats = executionStats{Pending: s.Pending, Due: s.Due, Leased: s.Leased, Dead: s.Dead, OldestDue: s.OldestDue}
	r.readTrace("stub")
	r.inspect("stub")
}

func toDeadLetters(dead []mongostore.DeadLetter) []deadLetter {
	var all []deadLetter
	for _, d := range dead {
		all = append(all, deadLetter{ID: d.Entry.EntryID(), Cause: d.Cause, Attempts: d.Attempts, BuriedAt: d.BuriedAt})
	}
	return all
}

func extJSONList(docs []bson.Raw) []string {
	var all []string
	for _, doc := range docs {
		all = append(all, extJSON(doc))
	}
	return all
}

// extJSON returns doc as canonical Extended JSON, which preserves BSON types.
func extJSON(doc bson.Raw) string {
	data, err := bson.MarshalExtJSON(doc, true, false)
	if err != nil {
		return err.Error()
	}
	return string(data)
}
