package store_test

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// order is the execution type in most tests.
type order struct {
	mongostore.Header
	Total int      `json:"total"`
	Notes []string `json:"notes,omitempty"`
}

func newOrder(id string) *order {
	return &order{Header: mongostore.Header{ID: id, DefinitionID: "orders", Status: "RUNNING"}}
}

// event is the payload of emitted events.
type event struct {
	Kind string `json:"kind"`
	N    int    `json:"n"`
}

func emit(events ...any) mongostore.Changes {
	var ch mongostore.Changes
	for _, e := range events {
		ch.Emits = append(ch.Emits, mongostore.Emit{TargetID: "target", Event: e})
	}
	return ch
}

func arm(path string, fireAt float64) mongostore.TimerOp {
	return mongostore.TimerOp{Path: path, FireAt: at(fireAt)}
}

func timerChanges(ops ...mongostore.TimerOp) mongostore.Changes {
	return mongostore.Changes{Timers: ops}
}

// allChanges returns three events, two spawns, two timers, a processed event ID and a trace step.
func (b *bundle) allChanges(eventID string) mongostore.Changes {
	return mongostore.Changes{
		Emits: []mongostore.Emit{
			{TargetID: "bill-7", Event: event{"Billed", 1}}, {Event: event{"Logged", 2}}, {TargetID: "bill-8", Event: json.RawMessage(`{"as": "it is"}`)},
		},
		Spawns:    []mongostore.Spawn{{ChildID: "c1", RootPath: "Fork.A", Input: d("n", 1)}, {ChildID: "c2"}},
		Timers:    []mongostore.TimerOp{{Path: "Pay.Wait", FireAt: b.clock.Now().Add(60e9)}, {Path: "Idle", FireAt: b.clock.Now().Add(5e9)}},
		Processed: eventID,
		Trace:     d("event_kind", "Start"),
	}
}

// oneOfEach returns one change of each kind.
func oneOfEach(eventID string) mongostore.Changes {
	return mongostore.Changes{
		Emits:     []mongostore.Emit{{TargetID: "bill-7", Event: event{"Billed", 1}}},
		Spawns:    []mongostore.Spawn{{ChildID: "child-" + eventID, RootPath: "Fork.A", Input: d("n", 1)}},
		Timers:    []mongostore.TimerOp{arm("Pay.Wait", 1.8e9)},
		Processed: eventID,
		Trace:     d("event_kind", "Paid"),
	}
}

// incrementAndEmit returns an Update callback that increments o.Total and emits an event.
func incrementAndEmit(o *order) func(*mongostore.Changes) error {
	return func(ch *mongostore.Changes) error {
		o.Total++
		ch.Emits = append(ch.Emits, mongostore.Emit{Event: event{"Added", o.Total}})
		return nil
	}
}

// newChild returns a value to pass to CreateChild.
func newChild() *order {
	return &order{Header: mongostore.Header{DefinitionID: "children", Status: "PENDING"}, Total: 5}
}

// createParent creates an execution with one spawn and returns the spawn entry.
func (b *bundle) createParent(t *testing.T, parent, child string) mongostore.SpawnEntry {
	t.Helper()
	b.create(t, parent, mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: child, RootPath: "Fork.A", Input: d("amount", 5)}}})
	spawns := b.spawns(t, 0)
	return spawns[len(spawns)-1]
}

// harelDocument returns an execution document in the format that harel writes.
func harelDocument(id, data string, timers bson.D) bson.D {
	return d("_id", id, "definition_id", "M", "version", 2, "data", data, "outbox", bson.A{}, "spawns", bson.A{}, "trace", bson.A{},
		"processed", bson.A{}, "timers", timers)
}

// seconds converts a time to its stored form, Unix seconds with microsecond precision.
func seconds(at time.Time) float64 { return float64(at.UnixMicro()) / 1e6 }

func at(seconds float64) time.Time { return time.UnixMicro(int64(seconds * 1e6)).UTC() }

// d builds a bson.D from alternating keys and values.
func d(pairs ...any) bson.D {
	doc := bson.D{}
	for i := 0; i < len(pairs); i += 2 {
		doc = append(doc, bson.E{Key: pairs[i].(string), Value: pairs[i+1]})
	}
	return doc
}

// numberedIDs returns n IDs with the given prefix, in ascending order.
func numberedIDs(prefix string, n int) []string {
	ids := make([]string, n)
	for i := range ids {
		ids[i] = fmt.Sprintf("%s%03d", prefix, i)
	}
	return ids
}

var nan = math.NaN()

// timerNames formats timers as execution:path@time.
func timerNames(timers []mongostore.Timer) []string {
	list := []string{}
	for _, tm := range timers {
		list = append(list, fmt.Sprintf("%s:%s@%v", tm.ExecutionID, tm.Path, seconds(tm.FireAt)))
	}
	return list
}

func idsOf(rows []mongostore.Summary) []string {
	ids := []string{}
	for _, row := range rows {
		ids = append(ids, row.ID)
	}
	return ids
}

func outboxSeqs(entries []mongostore.OutboxEntry) []int64 {
	list := []int64{}
	for _, e := range entries {
		list = append(list, e.Seq)
	}
	return list
}

func leasedIDs(leases []*mongostore.Lease) []string {
	ids := []string{}
	for _, l := range leases {
		ids = append(ids, l.ExecutionID)
	}
	return ids
}

// arrayValues returns the elements of an array field, or nil if the field is not an array.
func arrayValues(t *testing.T, doc bson.Raw, field string) []bson.RawValue {
	t.Helper()
	arr, ok := doc.Lookup(field).ArrayOK()
	if !ok {
		return nil
	}
	all, err := arr.Values()
	require.NoError(t, err)
	return all
}

// seqs returns the sequence numbers of the entries in an array field.
func seqs(t *testing.T, doc bson.Raw, field string) []int64 {
	t.Helper()
	numbers := []int64{}
	for _, v := range arrayValues(t, doc, field) {
		numbers = append(numbers, v.Document().Lookup("seq").AsInt64())
	}
	return numbers
}

// arrayStrings returns the strings in an array field.
func arrayStrings(t *testing.T, doc bson.Raw, field string) []string {
	t.Helper()
	list := []string{}
	for _, v := range arrayValues(t, doc, field) {
		list = append(list, v.StringValue())
	}
	return list
}

// timersOf returns the fire times of a document's timers by stored key.
func timersOf(t *testing.T, doc bson.Raw) map[string]float64 {
	t.Helper()
	elements, err := doc.Lookup("timers").Document().Elements()
	require.NoError(t, err)
	timers := map[string]float64{}
	for _, e := range elements {
		timers[e.Key()] = e.Value().AsFloat64()
	}
	return timers
}

// traceIndexes returns the index of each trace step in a document.
func traceIndexes(t *testing.T, doc bson.Raw) []int64 {
	t.Helper()
	list := []int64{}
	for _, v := range arrayValues(t, doc, "trace") {
		list = append(list, v.Document().Lookup("index").AsInt64())
	}
	return list
}

// fieldNames returns the keys of a document in order.
func fieldNames(t *testing.T, doc bson.Raw) []string {
	t.Helper()
	elements, err := doc.Elements()
	require.NoError(t, err)
	keys := make([]string, 0, len(elements))
	for _, e := range elements {
		keys = append(keys, e.Key())
	}
	return slices.Clip(keys)
}

// damageLog records the errors passed to Config.OnDamaged.
type damageLog struct {
	mu   sync.Mutex
	list []mongostore.DamagedError
}

func (d *damageLog) add(err *mongostore.DamagedError) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.list = append(d.list, *err)
}

// take clears the log and returns its errors as sorted, distinct "id field" lines.
func (d *damageLog) take() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	lines := []string{}
	for _, e := range d.list {
		lines = append(lines, e.ExecutionID+" "+e.Field)
	}
	d.list = nil
	slices.Sort(lines)
	return slices.Compact(lines)
}

// assertNoError reports whether err is nil, and otherwise fails the test without stopping it. Unlike require,
// it is safe in goroutines.
func assertNoError(t *testing.T, err error) bool {
	t.Helper()
	if err != nil {
		t.Errorf("unexpected error: %v", err)
	}
	return err == nil
}

func requireInvalid(t *testing.T, err error, field string) {
	t.Helper()
	var invalid *mongostore.ValidationError
	require.ErrorAs(t, err, &invalid)
	require.Equal(t, field, invalid.Field)
	require.NotEmpty(t, invalid.Reason)
	require.ErrorIs(t, err, mongostore.ErrInvalid)
}

func requireDamaged(t *testing.T, err error, id, field string) {
	t.Helper()
	var damaged *mongostore.DamagedError
	require.ErrorAs(t, err, &damaged)
	require.Equal(t, id+" "+field, damaged.ExecutionID+" "+damaged.Field, damaged.Reason)
	require.NotEmpty(t, damaged.Reason)
	require.ErrorIs(t, err, mongostore.ErrDamaged)
}

// requireConflict checks the fields of a ConflictError and the sentinel errors that it must match.
func requireConflict(t *testing.T, err error, want mongostore.ConflictError) {
	t.Helper()
	var conflict *mongostore.ConflictError
	require.ErrorAs(t, err, &conflict)
	require.Equal(t, want, *conflict)
	require.ErrorIs(t, err, mongostore.ErrConflict)
	if want.Expected == 0 && want.Actual != 0 {
		require.ErrorIs(t, err, mongostore.ErrExists)
	} else {
		require.NotErrorIs(t, err, mongostore.ErrExists)
	}
	if want.Actual == 0 {
		require.ErrorIs(t, err, mongostore.ErrNotFound)
	} else {
		require.NotErrorIs(t, err, mongostore.ErrNotFound)
	}
}

func requireLeaseLost(t *testing.T, err error, ids ...string) {
	t.Helper()
	var lost *mongostore.LeaseLostError
	require.ErrorAs(t, err, &lost)
	require.Equal(t, ids, lost.IDs)
	require.ErrorIs(t, err, mongostore.ErrLeaseLost)
}
