// Package stored writes a database that holds all that the stores can write, by their API
// alone, and reads it back. It compiles with the latest release and with
// today's code.
package stored

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
)

// Order is what the executions are.
type Order struct {
	mongostore.Header
	Total int            `json:"total"`
	Notes []string       `json:"notes,omitempty"`
	Any   map[string]any `json:"any,omitempty"`
}

// Now is when everything has been written; leases that are held then last for a year.
var Now = time.Date(2024, 3, 1, 12, 0, 0, 0, time.UTC)

// Binary is the prefix of the collections that are written with a binary codec and with
// numbers that are reserved ahead.
const Binary = "binary_"

// Config is that of the executions by prefix.
func Config(database, prefix string, clock mongostore.Clock) mongostore.Config {
	cfg := mongostore.Config{Database: database, Prefix: prefix, Clock: clock}
	if prefix == Binary {
		cfg.Codec, cfg.SeqBlock = flipped{}, 10
	}
	return cfg
}

// flipped is a codec whose bytes are no text.
type flipped struct{}

func (flipped) Marshal(v any) ([]byte, error) {
	data, err := json.Marshal(v)
	return flip(data), err
}

func (flipped) Unmarshal(data []byte, v any) error { return json.Unmarshal(flip(data), v) }

func flip(data []byte) []byte {
	other := make([]byte, len(data))
	for i, b := range data {
		other[i] = ^b
	}
	return other
}

// writer stops at the first error; what comes after it does nothing.
type writer struct {
	ctx   context.Context
	store *mongostore.Store
	clock *mongostoretest.Clock
	err   error
}

// WriteExecutions fills both sets of collections, and gives the leases that are held.
func WriteExecutions(ctx context.Context, client *mongo.Client, database string) (held []*mongostore.Lease, err error) {
	for _, prefix := range []string{"", Binary} {
		clock := mongostoretest.NewClock(Now.Add(-24 * time.Hour))
		store, err := mongostore.New(client, Config(database, prefix, clock))
		if err != nil {
			return nil, err
		}
		w := &writer{ctx: ctx, store: store, clock: clock}
		w.do(store.Setup(ctx))
		held = append(held, w.leases()...)
		w.gone()
		w.dead()
		w.full()
		w.owing()
		w.timers()
		w.traces()
		if w.err != nil {
			return nil, fmt.Errorf("prefix %q: %w", prefix, w.err)
		}
	}
	return held, nil
}

func (w *writer) do(err error) {
	if w.err == nil {
		w.err = err
	}
}

func (w *writer) commit(o mongostore.Execution, ch mongostore.Changes) mongostore.CommitResult {
	w.clock.Advance(time.Second)
	res, err := w.store.Commit(w.ctx, o, ch)
	w.do(err)
	return res
}

func order(id string) *Order {
	return &Order{Header: mongostore.Header{ID: id, DefinitionID: "orders", Status: "RUNNING"}}
}

// claim takes the one execution that is due.
func (w *writer) claim(lease time.Duration) *mongostore.Lease {
	leases, err := w.store.Claim(w.ctx, mongostore.ClaimOptions{LeaseFor: lease})
	w.do(err)
	if len(leases) != 1 {
		w.do(fmt.Errorf("%d executions were claimed, not 1", len(leases)))
		return &mongostore.Lease{}
	}
	return leases[0]
}

// leases leaves one that is held, one that backs off, and one that was given back after a
// failure.
func (w *writer) leases() []*mongostore.Lease {
	emits := mongostore.Changes{Emits: []mongostore.Emit{{TargetID: "bill", Event: "one"}, {Event: "two"}}}
	w.commit(order("leased"), emits)
	held := w.claim(365 * 24 * time.Hour)
	w.commit(order("retrying"), emits)
	w.do(w.store.Retry(w.ctx, w.claim(time.Minute), 365*24*time.Hour, errors.New("the bill is closed")))
	w.commit(order("released"), emits)
	w.do(w.store.Retry(w.ctx, w.claim(time.Minute), 0, errors.New("the bill is closed")))
	w.do(w.store.Release(w.ctx, w.claim(time.Minute)))
	return []*mongostore.Lease{held}
}

// dead leaves one dead letter of each kind, with an event behind it.
func (w *writer) dead() {
	o := order("dead")
	res := w.commit(o, mongostore.Changes{
		Emits:  []mongostore.Emit{{TargetID: "bill", Event: "buried"}, {TargetID: "bill", Event: "waits"}},
		Spawns: []mongostore.Spawn{{ChildID: "dead-child", RootPath: "a.b", Input: bson.D{{Key: "n", Value: 1}}}},
		Timers: []mongostore.TimerOp{{Path: "a.b", FireAt: Now.Add(-time.Hour)}},
	})
	if w.err != nil {
		return
	}
	for _, e := range []mongostore.Entry{
		mongostore.OutboxEntry{ExecutionID: "dead", Seq: res.OutboxSeqs[0]},
		mongostore.SpawnEntry{ParentID: "dead", ChildID: "dead-child", Seq: res.SpawnSeqs[0]},
		mongostore.Timer{ExecutionID: "dead", Path: "a.b", FireAt: Now.Add(-time.Hour)},
	} {
		w.do(w.store.Bury(w.ctx, e, errors.New("nobody wants it")))
	}
}

// full sets every field of the Header, over more commits than the document remembers.
func (w *writer) full() {
	o := &Order{
		Header: mongostore.Header{ID: "full", DefinitionID: "orders/v2", ParentID: "owing", Status: "RUNNING", ActivePath: "root.pay"},
		Total:  42, Notes: []string{"<b>&amp;</b>", "zwölf 🦊", ""},
		Any: map[string]any{"float": 0.1, "nested": map[string]any{"list": []any{nil, true}}},
	}
	for i := range 11 {
		w.commit(o, mongostore.Changes{Processed: fmt.Sprintf("event-%d", i), Trace: bson.M{"n": i}})
	}
	o.Status, o.Outcome, o.ActivePath = "DONE", "paid", "root.end"
	w.commit(o, mongostore.Changes{Processed: "last"})
}

// owing has events and children that wait.
func (w *writer) owing() {
	o := order("owing")
	w.commit(o, mongostore.Changes{Emits: []mongostore.Emit{
		{TargetID: "bill", Event: map[string]any{"kind": "<paid>", "n": 1.5}},
		{Event: json.RawMessage(`{"raw": [1, 2.50, 12345678901234567890]}`)},
		{TargetID: "bill"},
	}})
	id, _ := bson.ObjectIDFromHex("65e1c1c0aabbccddeeff0011")
	price, err := bson.ParseDecimal128("12.50")
	w.do(err)
	w.commit(o, mongostore.Changes{
		Emits: []mongostore.Emit{{Event: "second commit"}},
		Spawns: []mongostore.Spawn{
			{ChildID: "owing-1", RootPath: "root.child", Input: bson.D{
				{Key: "id", Value: id}, {Key: "price", Value: price}, {Key: "at", Value: Now}, {Key: "long", Value: int64(1) << 60},
				{Key: "a.b", Value: bson.A{1, "two", nil}}, {Key: "bytes", Value: []byte{0, 255}},
			}},
			{ChildID: "owing-2"},
		},
	})
}

// timers stand under every kind of path, at times near and far.
func (w *writer) timers() {
	o := order("timers")
	var armed []mongostore.TimerOp
	for i, path := range []string{"plain", "root.pay.timeout", "", "$set", "a$b", ".", "．", "＼", "＼z", "$．a.b", "zwölf 🦊", "__proto__"} {
		armed = append(armed, mongostore.TimerOp{Path: path, FireAt: Now.Add(-time.Hour + time.Duration(i)*time.Minute + 123456*time.Microsecond)})
	}
	w.commit(o, mongostore.Changes{Timers: append(armed,
		mongostore.TimerOp{Path: "later", FireAt: Now.AddDate(1, 0, 0)},
		mongostore.TimerOp{Path: "very late", FireAt: time.Date(9999, 12, 31, 0, 0, 0, 0, time.UTC)},
		mongostore.TimerOp{Path: "long ago", FireAt: time.Date(1, 1, 2, 0, 0, 0, 0, time.UTC)},
		mongostore.TimerOp{Path: "cancelled", FireAt: Now.Add(-time.Hour)},
	)})
	w.commit(o, mongostore.Changes{Timers: []mongostore.TimerOp{{Path: "cancelled", Cancel: true}}})
}

// traces are of a commit with an index given, and of an execution that has none yet.
func (w *writer) traces() {
	o := order("traced")
	w.commit(o, mongostore.Changes{Trace: bson.D{{Key: "node", Value: "root"}, {Key: "at", Value: Now}}})
	w.do(w.store.AppendTrace(w.ctx, "traced", bson.M{"node": "appended", "index": 41}))
	w.commit(o, mongostore.Changes{}) // it conflicts with nothing: a step moves no version
	w.do(w.store.AppendTrace(w.ctx, "traced", bson.M{"node": "next"}))
	w.do(w.store.AppendTrace(w.ctx, "stub", bson.M{"node": "before any commit"}))
	w.do(w.store.AppendTrace(w.ctx, "stub", bson.M{"node": "and another"}))
}

// gone is what was purged and deleted: what is left of it are the counters.
func (w *writer) gone() {
	o := order("purged")
	o.Status = "FAILED"
	w.commit(o, mongostore.Changes{})
	w.clock.Advance(time.Second)
	n, err := w.store.Purge(w.ctx, mongostore.PurgeOptions{FinishedBefore: w.clock.Now()})
	w.do(err)
	if n != 1 {
		w.do(fmt.Errorf("%d executions were purged, not 1", n))
	}
	o = order("deleted")
	w.commit(o, mongostore.Changes{Emits: []mongostore.Emit{{Event: "nobody will see it"}}})
	w.do(w.store.Delete(w.ctx, "deleted", 1))
}
