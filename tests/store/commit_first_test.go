package store_test

import (
	"fmt"
	"math/bits"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseFirstCommit checks that the first commit creates a complete document, even over a trace stub.
func exerciseFirstCommit(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, firstCommitTests)
}

// documentShape formats a document for comparison, ignoring IDs, sequence numbers, the snapshot and the
// trace.
func documentShape(t *testing.T, doc bson.Raw) string {
	t.Helper()
	keys := fieldNames(t, doc)
	slices.Sort(keys)
	lines := []string{}
	for _, key := range keys {
		value := doc.Lookup(key).String()
		switch key {
		case "trace_at": // present only with a step
			continue
		case "_id", "data", "commits", "trace", "trace_next":
			value = ""
		case "outbox", "spawns":
			value = fmt.Sprint(len(arrayValues(t, doc, key)))
		case "seq_hi":
			value = fmt.Sprint(fieldNames(t, doc.Lookup(key).Document()))
		}
		lines = append(lines, key+" "+value)
	}
	return strings.Join(lines, "\n")
}

var firstCommitTests = tests{
	"CreatesCompleteDocument": func(t *testing.T, b *bundle) {
		o := newOrder("o-1")
		res := b.commit(t, o, b.allChanges("ev-1"))
		require.Equal(t, mongostore.CommitResult{Version: 1, OutboxSeqs: []int64{1, 2, 3}, SpawnSeqs: []int64{1, 2}}, res)
		b.requireAllChangesStored(t, "o-1", "ev-1", 0)
		require.Equal(t, []string{"_id", "definition_id", "version", "data", "outbox", "spawns", "trace", "processed", "timers"},
			fieldNames(t, b.doc(t, "o-1"))[:9], "harel's fields come first, in harel's order")
	},

	"StoresEmptyContainersInsteadOfNull": func(t *testing.T, b *bundle) {
		nothing := map[string]mongostore.Changes{
			"nil":   {},
			"empty": {Emits: []mongostore.Emit{}, Spawns: []mongostore.Spawn{}, Timers: []mongostore.TimerOp{}, Acks: []mongostore.Entry{}},
		}
		for id, ch := range nothing {
			o := newOrder(id)
			require.Equal(t, mongostore.CommitResult{Version: 1}, b.commit(t, o, ch))
			doc := b.doc(t, id)
			for _, field := range []string{"outbox", "spawns", "trace", "processed"} {
				require.Equal(t, "[]", doc.Lookup(field).String(), field)
			}
			require.Equal(t, "{}", doc.Lookup("timers").String())
			require.Zero(t, doc.Lookup("due_at").Type, "nothing is pending")
			require.Zero(t, doc.Lookup("timer_at").Type)
			require.Equal(t, mongostore.CommitResult{Version: 2}, b.commit(t, o, ch))
		}
	},

	"NextCommitToleratesNullOrMissingFields": func(t *testing.T, b *bundle) {
		containers := []string{"outbox", "spawns", "timers", "processed", "trace", "commits"}
		for _, id := range []string{"whole", "null", "missing", "null, acking", "missing, acking"} {
			b.create(t, id)
			var nulls bson.D
			for _, field := range containers {
				nulls = append(nulls, bson.E{Key: field, Value: nil})
			}
			switch id {
			case "null", "null, acking":
				b.set(t, id, nulls)
			case "missing", "missing, acking":
				b.unset(t, id, containers...)
			}
			o := b.load(t, id)
			ch := b.allChanges("ev-1")
			ch.Emits, ch.Spawns, ch.Timers = ch.Emits[:1], ch.Spawns[:1], ch.Timers[:1]
			if id == "null, acking" || id == "missing, acking" {
				ch.Acks = []mongostore.Entry{mongostore.OutboxEntry{ExecutionID: id, Seq: 1}, mongostore.SpawnEntry{ParentID: id, Seq: 1}}
			}
			b.commit(t, o, ch)
			doc := b.doc(t, id)
			require.Len(t, arrayValues(t, doc, "outbox"), 1, id)
			require.Len(t, arrayValues(t, doc, "spawns"), 1, id)
			require.Len(t, timersOf(t, doc), 1, id)
			require.Equal(t, []string{"ev-1"}, arrayStrings(t, doc, "processed"), id)
			require.Equal(t, []int64{0}, traceIndexes(t, doc), id)
			b.commit(t, o, b.allChanges("ev-2"))
		}
	},

	"FillsTraceStubAndKeepsSteps": func(t *testing.T, b *bundle) {
		for id, ch := range map[string]mongostore.Changes{
			"plain": {}, "traced": {Trace: d("n", 2)}, "everything": b.allChanges("ev-1"),
		} {
			for n := range 2 {
				require.NoError(t, b.store.AppendTrace(t.Context(), id, d("n", n)))
			}
			o := newOrder(id)
			require.EqualValues(t, 1, b.commit(t, o, ch).Version)
			want := []int64{0, 1}
			if ch.Trace != nil {
				want = append(want, 2)
			}
			require.Equal(t, want, traceIndexes(t, b.doc(t, id)), id)
			b.commit(t, o, mongostore.Changes{Trace: bson.D{}})
			require.Equal(t, append(want, want[len(want)-1]+1), traceIndexes(t, b.doc(t, id)), id)
			b.commit(t, b.load(t, id), b.allChanges("ev-9"))
		}
	},

	"ProducesSameDocumentWithOrWithoutTraceStub": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		parts := []func(o *order, ch *mongostore.Changes){
			func(o *order, _ *mongostore.Changes) { o.Status = "DONE" },
			func(_ *order, ch *mongostore.Changes) { ch.Emits = []mongostore.Emit{{Event: 1}} },
			func(_ *order, ch *mongostore.Changes) { ch.Spawns = []mongostore.Spawn{{ChildID: "c"}} },
			func(_ *order, ch *mongostore.Changes) { ch.Processed = "ev-1" },
			func(_ *order, ch *mongostore.Changes) { ch.Trace = d("n", 1) },
			func(_ *order, ch *mongostore.Changes) { ch.Timers = append(ch.Timers, arm("Armed", 5)) },
			func(_ *order, ch *mongostore.Changes) {
				ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: "Gone", Cancel: true}, mongostore.TimerOp{Path: "$a.b", Cancel: true})
			},
			func(o *order, ch *mongostore.Changes) {
				ch.Acks = append(ch.Acks, mongostore.OutboxEntry{ExecutionID: o.ID, Seq: 1})
			},
			func(o *order, ch *mongostore.Changes) {
				ch.Acks = append(ch.Acks, mongostore.SpawnEntry{ParentID: o.ID, Seq: 1})
			},
			func(o *order, ch *mongostore.Changes) {
				ch.Acks = append(ch.Acks, mongostore.Timer{ExecutionID: o.ID, Path: "Fired", FireAt: at(5)}, mongostore.Timer{ExecutionID: o.ID, Path: "Fired", FireAt: at(6)})
			},
		}
		const maxParts = 3 // operators conflict in pairs, and acks plus emits force a pipeline
		for set := range 1 << len(parts) {
			if bits.OnesCount(uint(set)) > maxParts {
				continue
			}
			var shapes []string
			for _, traced := range []bool{false, true} {
				o, ch := newOrder(fmt.Sprint(set, traced)), mongostore.Changes{}
				for i, part := range parts {
					if set>>i&1 == 1 {
						part(o, &ch)
					}
				}
				if traced {
					b.clock.Advance(-time.Hour)
					b.appendTrace(t, o.ID, d("n", 0))
					b.clock.Advance(time.Hour)
				}
				_, err := b.store.Commit(t.Context(), o, ch)
				require.NoError(t, err, "%+v", ch)
				shapes = append(shapes, documentShape(t, b.doc(t, o.ID)))
			}
			require.Equal(t, shapes[0], shapes[1], "with %b", set)
		}
	},

	"FillsTraceStubFromHarel": func(t *testing.T, b *bundle) {
		b.insert(t, d("_id", "o-1", "trace", bson.A{d("index", 4)}))
		o := newOrder("o-1")
		b.commit(t, o, mongostore.Changes{Trace: bson.D{}})
		require.Equal(t, []int64{4, 5}, traceIndexes(t, b.doc(t, "o-1")))
		b.checkInvariants(t)
	},

	"UpdatesADocumentAtVersionZero": func(t *testing.T, b *bundle) {
		b.insert(t, d("_id", "o-1", "version", 0, "data", `{"id":"o-1","status":"PENDING","version":0}`))
		fresh := newOrder("o-1")
		require.EqualValues(t, 1, b.commit(t, fresh, b.allChanges("ev-1")).Version)
		b.requireAllChangesStored(t, "o-1", "ev-1", 0)

		b.insert(t, d("_id", "o-2", "version", 0, "data", `{"id":"o-2","status":"PENDING","version":0}`))
		loaded := b.load(t, "o-2")
		require.Zero(t, loaded.Version)
		require.EqualValues(t, 1, b.commit(t, loaded, mongostore.Changes{}).Version)
		_, err := b.store.Commit(t.Context(), newOrder("o-2"), mongostore.Changes{})
		require.ErrorIs(t, err, mongostore.ErrExists)
	},

	"RecreatesDeletedExecution": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", b.allChanges("ev-1"))
		require.NoError(t, b.store.Delete(t.Context(), "o-1", 1))
		b.create(t, "o-1")
		require.Empty(t, seqs(t, b.doc(t, "o-1"), "outbox"))
		require.Empty(t, arrayStrings(t, b.doc(t, "o-1"), "processed"))
	},
}
