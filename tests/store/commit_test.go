package store_test

import (
	"context"
	"encoding/json"
	"math"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// exerciseCommit checks that a commit is one atomic update, conditional on the loaded version.
func exerciseCommit(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, commitTests)
}

var commitTests = tests{
	"IncrementsVersionAndStoresSnapshot": func(t *testing.T, b *bundle) {
		o := newOrder("o-1")
		o.Total, o.Notes = 5, []string{"a<b>&c", "ü\u2028"}
		for version := int64(1); version <= 10; version++ { // enough to wrap around the commit ID slots
			o.Total++
			res := b.commit(t, o, mongostore.Changes{})
			require.Equal(t, mongostore.CommitResult{Version: version}, res)
			require.Equal(t, version, o.Version)
			loaded := b.load(t, "o-1")
			require.Equal(t, o.Total, loaded.Total)
			require.Equal(t, version, loaded.Version)
		}
		require.Equal(t, `{"id":"o-1","definition_id":"orders","status":"RUNNING","version":10,"total":15,"notes":["a<b>&c","ü`+"\u2028"+`"]}`,
			b.doc(t, "o-1").Lookup("data").StringValue(), "the snapshot is compact JSON in field order")
	},

	"WritesAllChangesAtomically": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		ch := b.allChanges("ev-1")
		res := b.commit(t, o, ch)
		require.Equal(t, mongostore.CommitResult{Version: 2, OutboxSeqs: []int64{1, 2, 3}, SpawnSeqs: []int64{1, 2}}, res)
		b.requireAllChangesStored(t, "o-1", "ev-1", 0)
	},

	"LeavesOtherFieldsUnchanged": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", b.allChanges("ev-1"))
		before := b.doc(t, "o-1")
		o.Total = 9
		b.commit(t, o, mongostore.Changes{})
		after := b.doc(t, "o-1")
		require.Equal(t, fieldNames(t, before), fieldNames(t, after))
		for _, key := range fieldNames(t, before) {
			switch key {
			case "data", "version", "commits":
				require.NotEqual(t, before.Lookup(key), after.Lookup(key), key)
			default:
				require.Equal(t, before.Lookup(key).String(), after.Lookup(key).String(), key)
			}
		}
	},

	"KeepsUnknownFields": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		b.set(t, "o-1", d("team", "blue"))
		b.commit(t, o, mongostore.Changes{Emits: []mongostore.Emit{{Event: 1}}})
		require.Equal(t, "blue", b.doc(t, "o-1").Lookup("team").StringValue())
	},

	"AcceptsValueDecodedByCaller": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", b.allChanges("ev-1"))
		text, err := json.Marshal(o)
		require.NoError(t, err)
		elsewhere := &order{}
		require.NoError(t, json.Unmarshal(text, elsewhere))
		elsewhere.Status = "DONE"
		b.commit(t, elsewhere, mongostore.Changes{Trace: bson.D{}, Processed: "ev-2"})
		require.Equal(t, "DONE", b.load(t, "o-1").Status)
		require.Equal(t, []int64{0, 1}, traceIndexes(t, b.doc(t, "o-1")))
	},

	"SendsNothingAfterCancellation": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		for _, ch := range []mongostore.Changes{{}, b.allChanges("ev-1")} {
			_, err := b.store.Commit(ctx, o, ch)
			require.ErrorIs(t, err, context.Canceled)
			require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
			require.EqualValues(t, 1, o.Version)
			require.EqualValues(t, 1, b.doc(t, "o-1").Lookup("version").AsInt64())
		}
		require.Zero(t, b.counter(t, "outbox"), "no sequence number was allocated")
		b.commit(t, o, mongostore.Changes{})
	},

	"DoesNotModifyChanges": func(t *testing.T, b *bundle) {
		ch, same := b.allChanges("ev-1"), b.allChanges("ev-1")
		b.create(t, "o-1", ch)
		require.Equal(t, same, ch)
	},

	"RejectsVersionOverflow": func(t *testing.T, b *bundle) {
		b.insert(t, d("_id", "o-1", "version", int64(math.MaxInt64), "data", "{}"))
		_, err := b.store.Commit(t.Context(), b.load(t, "o-1"), mongostore.Changes{})
		require.ErrorIs(t, err, mongostore.ErrInvalid)
		require.EqualValues(t, int64(math.MaxInt64), b.load(t, "o-1").Version, "the version is unchanged")
	},
}

// requireAllChangesStored checks the document written by a commit of allChanges.
func (b *bundle) requireAllChangesStored(t *testing.T, id, eventID string, traceIndex int64) {
	t.Helper()
	doc := b.doc(t, id)
	require.Equal(t, `[{"seq": {"$numberInt":"1"},"target_id": "bill-7","event": "{\"kind\":\"Billed\",\"n\":1}"},`+
		`{"seq": {"$numberInt":"2"},"target_id": null,"event": "{\"kind\":\"Logged\",\"n\":2}"},`+
		`{"seq": {"$numberInt":"3"},"target_id": "bill-8","event": "{\"as\": \"it is\"}"}]`, doc.Lookup("outbox").String())
	require.Equal(t, `[{"seq": {"$numberInt":"1"},"parent_id": "`+id+`","child_id": "c1","root_path": "Fork.A","context": {"n": {"$numberInt":"1"}}},`+
		`{"seq": {"$numberInt":"2"},"parent_id": "`+id+`","child_id": "c2","root_path": "","context": {}}]`, doc.Lookup("spawns").String())
	require.Equal(t, map[string]float64{"Pay．Wait": seconds(b.clock.Now()) + 60, "Idle": seconds(b.clock.Now()) + 5}, timersOf(t, doc))
	require.Equal(t, []string{eventID}, arrayStrings(t, doc, "processed"))
	step := arrayValues(t, doc, "trace")[0].Document()
	require.Equal(t, []string{"event_kind", "index"}, fieldNames(t, step))
	require.Equal(t, traceIndex, step.Lookup("index").AsInt64())
	require.Equal(t, seconds(b.clock.Now()), doc.Lookup("due_at").Double())
	require.Equal(t, seconds(b.clock.Now())+5, doc.Lookup("timer_at").Double())
}
