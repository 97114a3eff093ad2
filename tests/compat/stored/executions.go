// Package stored populates a database with every kind of data that the stores can write, and reads it back.
// It uses only the public API, and compiles with both the latest release and the current code.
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

// Order is the execution type of the fixtures.
type Order struct {
	mongostore.Header
	Total int            `json:"total"`
	Notes []string       `json:"notes,omitempty"`
	Any   map[string]any `json:"any,omitempty"`
}

// Now is a fixed time after all fixture writes. Leases held at that time last for a year.
var Now = time.Date(2024, 3, 1, 12, 0, 0, 0, time.UTC)

// Binary is the prefix of the collections written with a binary codec and with sequence numbers reserved in
// blocks.
const Binary = "binary_"

// Config returns the store configuration for a collection prefix.
func Config(database, prefix string, clock mongostore.Clock) mongostore.Config {
	cfg := mongostore.Config{Database: database, Prefix: prefix, Clock: clock}
	if prefix == Binary {
		cfg.Codec, cfg.SeqBlock = invertedCodec{}, 10
	}
	return cfg
}

// invertedCodec is JSON with every bit inverted, so that its output is not valid text.
type invertedCodec struct{}

func (invertedCodec) Marshal(v any) ([]byte, error) {
	data, err := json.Marshal(v)
	return invertBits(data), err
}

func (invertedCodec) Unmarshal(data []byte, v any) error { return json.Unmarshal(invertBits(data), v) }

func invertBits(data []byte) []byte {
	other := make([]byte, len(data))
	for i, b := range data {
		other[i] = ^b
	}
	return other
}

// writer writes the execution fixtures and keeps the first error.
type writer struct {
	ctx   context.Context
	store *mongostore.Store
	clock *mongostoretest.Clock
	err   error
}

// WriteExecutions populates the collections of both prefixes, and returns the leases that are still held.
func WriteExecutions(ctx context.Context, client *mongo.Client, database string) (held []*mongostore.Lease, err error) {
	for _, prefix := range []string{"", Binary} {
		clock := mongostoretest.NewClock(Now.Add(-24 * time.Hour))
		store, err := mongostore.New(client, Config(database, prefix, clock))
		if err != nil {
			return nil, err
		}
		w := &writer{ctx: ctx, store: store, clock: clock}
		w.keepFirstError(store.Setup(ctx))
		held = append(held, w.writeLeases()...)
		w.writeRemoved()
		w.writeDeadLetters()
		w.writeFullHeader()
		w.writePending()
		w.writeTimers()
		w.writeTraces()
		if w.err != nil {
			return nil, fmt.Errorf("prefix %q: %w", prefix, w.err)
		}
	}
	return held, nil
}

func (w *writer) keepFirstError(err error) {
	if w.err == nil {
		w.err = err
	}
}

func (w *writer) commit(o mongostore.Execution, ch mongostore.Changes) mongostore.CommitResult {
	w.clock.Advance(time.Second)
	res, err := w.store.Commit(w.ctx, o, ch)
	w.keepFirstError(err)
	return res
}

func newOrder(id string) *Order {
	return &Order{Header: mongostore.Header{ID: id, DefinitionID: "orders", Status: "RUNNING"}}
}

// claim claims the only due execution.
func (w *writer) claim(lease time.Duration) *mongostore.Lease {
	leases, err := w.store.Claim(w.ctx, mongostore.ClaimOptions{LeaseFor: lease})
	w.keepFirstError(err)
	if len(leases) != 1 {
		w.keepFirstError(fmt.Errorf("claimed %d executions, want 1", len(leases)))
		return &mongostore.Lease{}
	}
	return leases[0]
}

// writeLeases leaves three executions: one leased, one in backoff, and one released after a failure. It
// returns the held lease.
func (w *writer) writeLeases() []*mongostore.Lease {
	emits := mongostore.Changes{Emits: []mongostore.Emit{{TargetID: "bill", Event: "one"}, {Event: "two"}}}
	w.commit(newOrder("leased"), emits)
	held := w.claim(365 * 24 * time.Hour)
	w.commit(newOrder("retrying"), emits)
	w.keepFirstError(w.store.Retry(w.ctx, w.claim(time.Minute), 365*24*time.Hour, errors.New("the bill is closed")))
	w.commit(newOrder("released"), emits)
	w.keepFirstError(w.store.Retry(w.ctx, w.claim(time.Minute), 0, errors.New("the bill is closed")))
	w.keepFirstError(w.store.Release(w.ctx, w.claim(time.Minute)))
	return []*mongostore.Lease{held}
}

// writeDeadLetters leaves one dead letter of each entry kind, followed by a pending event.
func (w *writer) writeDeadLetters() {
	o := newOrder("dead")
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
		w.keepFirstError(w.store.Bury(w.ctx, e, errors.New("nobody wants it")))
	}
}

// writeFullHeader sets every Header field, and makes more commits than the document keeps commit IDs for.
func (w *writer) writeFullHeader() {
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

// writePending leaves an execution with pending events and spawns.
func (w *writer) writePending() {
	o := newOrder("owing")
	w.commit(o, mongostore.Changes{Emits: []mongostore.Emit{
		{TargetID: "bill", Event: map[string]any{"kind": "<paid>", "n": 1.5}},
		{Event: json.RawMessage(`{"raw": [1, 2.50, 12345678901234567890]}`)},
		{TargetID: "bill"},
	}})
	id, _ := bson.ObjectIDFromHex("65e1c1c0aabbccddeeff0011")
	price, err := bson.ParseDecimal128("12.50")
	w.keepFirstError(err)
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

// writeTimers schedules timers with unusual paths and with near and extreme times.
func (w *writer) writeTimers() {
	o := newOrder("timers")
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

// writeTraces writes a trace with an explicit step index, and one for an uncommitted execution.
func (w *writer) writeTraces() {
	o := newOrder("traced")
	w.commit(o, mongostore.Changes{Trace: bson.D{{Key: "node", Value: "root"}, {Key: "at", Value: Now}}})
	w.keepFirstError(w.store.AppendTrace(w.ctx, "traced", bson.M{"node": "appended", "index": 41}))
	w.commit(o, mongostore.Changes{}) // no conflict: AppendTrace does not change the version
	w.keepFirstError(w.store.AppendTrace(w.ctx, "traced", bson.M{"node": "next"}))
	w.keepFirstError(w.store.AppendTrace(w.ctx, "stub", bson.M{"node": "before any commit"}))
	w.keepFirstError(w.store.AppendTrace(w.ctx, "stub", bson.M{"node": "and another"}))
}

// writeRemoved purges one execution and deletes another, leaving only their counter increments.
func (w *writer) writeRemoved() {
	o := newOrder("purged")
	o.Status = "FAILED"
	w.commit(o, mongostore.Changes{})
	w.clock.Advance(time.Second)
	n, err := w.store.Purge(w.ctx, mongostore.PurgeOptions{FinishedBefore: w.clock.Now()})
	w.keepFirstError(err)
	if n != 1 {
		w.keepFirstError(fmt.Errorf("purged %d executions, want 1", n))
	}
	o = newOrder("deleted")
	w.commit(o, mongostore.Changes{Emits: []mongostore.Emit{{Event: "nobody will see it"}}})
	w.keepFirstError(w.store.Delete(w.ctx, "deleted", 1))
}
