package interop

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

type executionState struct{ Status, ActivePath, Outcome string }

// writtenStates is the state of each execution after Engine.write in scenarios.py.
var writtenStates = map[string]executionState{
	"plain-running":          {"RUNNING", "Paid", ""},
	"plain-huge":             {"RUNNING", "Cart", ""},
	"plain-done":             {"DONE", "Shipped", "success"},
	"plain-suspended":        {"SUSPENDED", "Cart", ""},
	"plain-cancelled":        {"CANCELLED", "Cart", ""},
	"plain-queued":           {"PENDING", "", ""},
	"plain-bare":             {"PENDING", "", ""},
	"timed-late":             {"DONE", "Late", "late"},
	"timed-armed":            {"RUNNING", "Outer.Wait", ""},
	"timed-hop":              {"RUNNING", "Outer.Hop", ""},
	"session-expired":        {"DONE", "Closed", "expired"},
	"session-armed":          {"RUNNING", "Active", ""},
	"fork-done":              {"DONE", "Done", "success"},
	"fork-done:Both.A:0":     {"DONE", "Both.A.A2", "success"},
	"fork-done:Both.B:0":     {"DONE", "Both.B.B2", "success"},
	"fork-running":           {"RUNNING", "Both", ""},
	"fork-running:Both.A:0":  {"RUNNING", "Both.A.A1", ""},
	"fork-running:Both.B:0":  {"RUNNING", "Both.B.B1", ""},
	"fork-half":              {"RUNNING", "Both", ""},
	"fork-half:Both.A:0":     {"DONE", "Both.A.A2", "success"},
	"fork-half:Both.B:0":     {"RUNNING", "Both.B.B1", ""},
	"fork-held":              {"RUNNING", "Both", ""},
	"waiting-deferred":       {"RUNNING", "First", ""},
	"boom-failed":            {"FAILED", "Broken", ""},
	"tidy-done":              {"DONE", "Tidied", "cleaned"},
	"tidy-cancelling":        {"CANCELLING", "Busy", ""},
	"remembers":              {"RUNNING", "Pause", ""},
	"caller-running":         {"RUNNING", "Run", ""},
	"caller-running:Run:0":   {"RUNNING", "Look", ""},
	"caller-held":            {"RUNNING", "Run", ""},
	"batch-running":          {"RUNNING", "Each", ""},
	"batch-running:Each:0:0": {"RUNNING", "Look", ""},
	"batch-running:Each:0:1": {"RUNNING", "Look", ""},
	"batch-running:Each:0:2": {"RUNNING", "Look", ""},
	"batch-running:Each:0:3": {"RUNNING", "Look", ""},
	"batch-running:Each:0:4": {"RUNNING", "Look", ""},
}

// finalStates is the state of each execution that Engine.finish in scenarios.py advances.
var finalStates = map[string]executionState{
	"plain-running":          {"DONE", "Shipped", "success"},
	"plain-huge":             {"RUNNING", "Paid", ""},
	"plain-suspended":        {"RUNNING", "Paid", ""},
	"plain-queued":           {"RUNNING", "Paid", ""},
	"timed-armed":            {"DONE", "Late", "late"},
	"timed-hop":              {"DONE", "Late", "late"},
	"session-armed":          {"DONE", "Closed", "expired"},
	"fork-running":           {"DONE", "Done", "success"},
	"fork-running:Both.A:0":  {"DONE", "Both.A.A2", "success"},
	"fork-running:Both.B:0":  {"DONE", "Both.B.B2", "success"},
	"fork-half":              {"DONE", "Done", "success"},
	"fork-half:Both.B:0":     {"DONE", "Both.B.B2", "success"},
	"fork-held":              {"DONE", "Done", "success"},
	"fork-held:Both.A:0":     {"DONE", "Both.A.A2", "success"},
	"fork-held:Both.B:0":     {"DONE", "Both.B.B2", "success"},
	"waiting-deferred":       {"DONE", "Done", "success"},
	"boom-failed":            {"RUNNING", "Ready", ""},
	"tidy-cancelling":        {"DONE", "Tidied", "cleaned"},
	"remembers":              {"RUNNING", "Work.One", ""},
	"caller-running":         {"DONE", "Good", "success"},
	"caller-running:Run:0":   {"DONE", "Won", "success"},
	"caller-held":            {"DONE", "Good", "success"},
	"caller-held:Run:0":      {"DONE", "Won", "success"},
	"batch-running:Each:0:0": {"DONE", "Won", "success"},
}

// expectedState returns the state of an execution in after, or else in writtenStates. Legacy snapshots have
// no expires_at, so their sessions never expire.
func (b *fixture) expectedState(id string, after map[string]executionState) executionState {
	if b.layout == "legacy" && strings.HasPrefix(id, "session-") {
		return writtenStates["session-armed"]
	}
	if where, moved := after[id]; moved {
		return where
	}
	return writtenStates[id]
}

// testHarelWrites has harel's engine write executions of every kind. Go reads and updates them all, and
// harel's engine then continues them.
func testHarelWrites(t *testing.T, b *fixture) {
	b.harel.call("write_scenarios", nil, nil)
	b.requireHarelFormat(t)
	b.requireLoads(t)
	b.requireSameLists(t)
	b.requirePendingEntries(t)
	b.requireChildDeduplicated(t)
	for id := range writtenStates {
		b.requireSameTrace(t, id)
	}

	b.requireAdopted(t)
	b.requireSameLists(t)
	require.Len(t, b.requireSameTimers(t, farFuture), 10)

	b.commitToAll(t)
	b.requireSameLists(t)
	b.harel.call("finish", nil, nil)
	b.requireFinalStates(t)
	b.damage.requireNone(t)
}

// requireLoads checks Load and Inspect on every execution, and deduplication of a processed and a new event.
func (b *fixture) requireLoads(t *testing.T) {
	require.Len(t, b.documents(t), len(writtenStates))
	for id := range writtenStates {
		where := b.expectedState(id, writtenStates)
		exe := b.load(t, id)
		snapshot := b.harel.load(id)
		require.Equal(t, where, executionState{exe.Status, exe.ActivePath, exe.Outcome}, id)
		requireSameSnapshot(t, snapshot, encodeSnapshot(t, exe))

		in, err := b.store.Inspect(t.Context(), id)
		require.NoError(t, err)
		require.NoError(t, in.Summary.Err)
		requireSameSnapshot(t, snapshot, string(in.Data))
		require.Equal(t, exe.Version, in.Summary.Version)
	}
	for eventID, want := range map[string]bool{"ev-plain": true, "ev-other": false} {
		var exe Execution
		seen, err := b.store.LoadForEvent(t.Context(), "plain-running", eventID, &exe)
		require.NoError(t, err)
		require.Equal(t, want, seen)
		seen, err = b.store.IsProcessed(t.Context(), "plain-running", eventID)
		require.NoError(t, err)
		require.Equal(t, want, seen)
	}
	require.Contains(t, *b.load(t, "boom-failed").Error, "<broken> & \u2028")
	require.Contains(t, string(b.load(t, "plain-huge").Context), `"huge":1180591620717411303424`)
	require.ErrorIs(t, b.store.Load(t.Context(), "plain-gone", &Execution{}), mongostore.ErrNotFound)
}

// requireSameLists compares the listings for every filter that harel and mongostore both support.
func (b *fixture) requireSameLists(t *testing.T) {
	t.Helper()
	requireSameRows(t, b.harel.list(nil), b.list(t, mongostore.ListOptions{}))
	for _, statuses := range [][]string{{"RUNNING"}, {"DONE", "FAILED"}, {"PENDING"}, {"SUSPENDED", "CANCELLED", "CANCELLING"}} {
		for _, roots := range []bool{false, true} {
			for _, definition := range []string{"", "Fork", "Plain", "Caller#Run"} {
				filter := args{"status": statuses, "roots_only": roots}
				if definition != "" {
					filter["definition_id"] = definition
				}
				requireSameRows(t, b.harel.list(filter),
					b.list(t, mongostore.ListOptions{Statuses: statuses, RootsOnly: roots, DefinitionID: definition}))
			}
		}
	}
	children := b.list(t, mongostore.ListOptions{ParentID: "fork-running"})
	require.Len(t, children, 2)
}

// requirePendingEntries checks that harel's pending events and spawns are visible without Adopt.
func (b *fixture) requirePendingEntries(t *testing.T) {
	outbox, spawns := b.requireSamePending(t)
	targets := []string{}
	for _, e := range outbox {
		var event Event
		require.NoError(t, e.Decode(&event))
		targets = append(targets, e.TargetID+" "+event.Kind)
	}
	require.Equal(t, []string{"fork-half Finished", "tidy-cancelling Cancel", "plain-queued Start"}, targets)
	children := []string{}
	for _, e := range spawns {
		children = append(children, e.ChildID+" "+e.RootPath)
	}
	require.Equal(t, []string{"fork-held:Both.A:0 Both.A", "fork-held:Both.B:0 Both.B", "caller-held:Run:0 "}, children)
}

// requireChildDeduplicated checks that CreateChild deduplicates a child created by harel for the same parent,
// and returns ErrExists for another parent.
func (b *fixture) requireChildDeduplicated(t *testing.T) {
	spawn := mongostore.SpawnEntry{ParentID: "fork-running", ChildID: "fork-running:Both.A:0"}
	res, err := b.store.CreateChild(t.Context(), spawn, &Execution{}, mongostore.Changes{})
	require.NoError(t, err)
	require.True(t, res.Deduplicated)
	require.Equal(t, b.load(t, spawn.ChildID).Version, res.Version)
	spawn.ParentID = "fork-half"
	_, err = b.store.CreateChild(t.Context(), spawn, &Execution{}, mongostore.Changes{})
	require.ErrorIs(t, err, mongostore.ErrExists)
}

// requireAdopted checks that Adopt adds mongostore's fields to every document and is idempotent.
func (b *fixture) requireAdopted(t *testing.T) {
	changed, err := b.store.Adopt(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, len(b.documents(t)), changed)
	changed, err = b.store.Adopt(t.Context())
	require.NoError(t, err)
	require.Zero(t, changed)
	for id, doc := range b.documents(t) {
		require.Equal(t, b.load(t, id).Status, doc.Lookup("status").StringValue())
	}
}

// commitToAll commits every kind of change to every execution, and checks that harel sees those changes and
// no others.
func (b *fixture) commitToAll(t *testing.T) {
	armed := b.harel.dueTimers(farFuture)
	for id := range writtenStates {
		before := b.harel.load(id)
		exe := b.load(t, id)
		version := exe.Version
		exe.Context = withField(exe.Context, "go", "1.0")
		in, err := b.store.Inspect(t.Context(), id)
		require.NoError(t, err)
		ch := mongostore.Changes{
			Emits:     []mongostore.Emit{{Event: Event{ID: "go-emit-" + id, Kind: "Notified", Data: json.RawMessage(`{"n":1}`)}}},
			Processed: "go-" + id,
			Trace:     bson.D{{Key: "event_kind", Value: "Go"}, {Key: "context_out", Value: bson.D{{Key: "a.b", Value: 1.0}}}},
		}
		for _, timer := range in.Timers {
			ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: timer.Path, Cancel: true}, mongostore.TimerOp{Path: timer.Path, FireAt: timer.FireAt})
		}
		res, err := b.store.Commit(t.Context(), exe, ch)
		require.NoError(t, err)
		require.Equal(t, version+1, res.Version)
		require.Len(t, res.OutboxSeqs, 1)

		after := b.harel.load(id)
		requireSameSnapshot(t, before, after, "version", "context")
		require.Equal(t, res.Version, decodeSnapshot(t, after).Version)
		require.Equal(t, string(exe.Context), string(decodeSnapshot(t, after).Context))
		require.True(t, b.harel.isProcessed(id, "go-"+id))
		steps := b.requireSameTrace(t, id)
		require.Equal(t, "Go", steps[len(steps)-1].Lookup("event_kind").StringValue())
	}
	b.requireSamePending(t)
	b.requireSameTimers(t, farFuture)
	require.ElementsMatch(t, armed, b.harel.dueTimers(farFuture), "rescheduled timers must keep their exact times")
}

// withField appends a field to a JSON object without reformatting the rest.
func withField(object json.RawMessage, key, value string) json.RawMessage {
	added := `"` + key + `":` + value + "}"
	if !bytes.Equal(object, []byte("{}")) {
		added = "," + added
	}
	return json.RawMessage(strings.TrimSuffix(string(object), "}") + added)
}

// ttlPath is the path of harel's inactivity timer. harel honors the timer only if its time exactly equals the
// snapshot's expires_at.
const ttlPath = "@ttl"

// requireFinalStates checks that Go's commits did not affect the results of harel's engine.
func (b *fixture) requireFinalStates(t *testing.T) {
	_, err := b.store.Adopt(t.Context())
	require.NoError(t, err)
	b.requireSameLists(t)
	outbox, spawns := b.requireSamePending(t)
	require.Empty(t, outbox)
	require.Empty(t, spawns)
	b.requireSameTimers(t, farFuture)
	for id := range writtenStates {
		want := b.expectedState(id, finalStates)
		exe := b.load(t, id)
		require.Equal(t, want, executionState{exe.Status, exe.ActivePath, exe.Outcome}, id)
		require.Contains(t, string(exe.Context), `"go":1.0`, id)
		requireSameSnapshot(t, b.harel.load(id), encodeSnapshot(t, exe))
		b.requireSameTrace(t, id)
	}
}
