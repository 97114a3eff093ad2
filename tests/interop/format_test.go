package interop

import (
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// harelFields lists the fields of a document written by harel, in order.
var harelFields = []string{"_id", "definition_id", "version", "data", "outbox", "spawns", "trace", "processed", "timers"}

// mongostoreFields maps the fields that mongostore adds to their allowed BSON types.
var mongostoreFields = map[string][]bson.Type{
	"status":      {bson.TypeString},
	"parent_id":   {bson.TypeString, bson.TypeNull},
	"outcome":     {bson.TypeString},
	"active_path": {bson.TypeString},
	"updated_at":  {bson.TypeDouble},
	"finished_at": {bson.TypeDouble},
	"seq_hi":      {bson.TypeEmbeddedDocument},
	"commits":     {bson.TypeEmbeddedDocument},
	"trace_next":  {bson.TypeInt32},
	"trace_at":    {bson.TypeEmbeddedDocument},
	"due_at":      {bson.TypeDouble},
	"timer_at":    {bson.TypeDouble},
}

// The fields and allowed BSON types of the elements of the outbox and spawns arrays.
var (
	outboxShape = map[string][]bson.Type{"seq": {bson.TypeInt32}, "target_id": {bson.TypeString, bson.TypeNull}, "event": {bson.TypeString}}
	spawnShape  = map[string][]bson.Type{
		"seq": {bson.TypeInt32}, "parent_id": {bson.TypeString}, "child_id": {bson.TypeString},
		"root_path": {bson.TypeString}, "context": {bson.TypeEmbeddedDocument},
	}
)

// requireHarelFormat checks that harel's documents and counters have the format that mongostore assumes.
func (b *fixture) requireHarelFormat(t *testing.T) {
	t.Helper()
	traced := 0
	for _, doc := range b.documents(t) {
		require.Equal(t, harelFields, keysOf(t, doc))
		requireSharedFields(t, doc)
		if len(elementsOf(t, doc, "trace")) > 0 {
			traced++
		}
	}
	counters := b.counterDocuments(t)
	require.Equal(t, traced, len(counters)-2, "want one counter per traced execution, plus outbox and spawn")
	require.Contains(t, counters, "outbox")
	require.Contains(t, counters, "spawn")
	require.Contains(t, counters, "trace:plain-running")
}

// requireMongostoreFormat checks that doc has harelFields in order, followed only by mongostoreFields.
func requireMongostoreFormat(t *testing.T, doc bson.Raw) {
	t.Helper()
	keys := keysOf(t, doc)
	require.Equal(t, harelFields, keys[:len(harelFields)])
	requireSharedFields(t, doc)
	for _, key := range keys[len(harelFields):] {
		require.Contains(t, mongostoreFields, key)
		require.Contains(t, mongostoreFields[key], doc.Lookup(key).Type, key)
	}
	for _, key := range []string{"status", "parent_id", "outcome", "active_path", "updated_at", "commits", "trace_next"} {
		require.Contains(t, keys, key)
	}
}

// requireSharedFields checks the types of the fields that both harel and mongostore read.
func requireSharedFields(t *testing.T, doc bson.Raw) {
	t.Helper()
	for _, key := range []string{"_id", "definition_id", "data"} {
		require.Equal(t, bson.TypeString, doc.Lookup(key).Type, key)
	}
	require.Equal(t, bson.TypeInt32, doc.Lookup("version").Type)
	data := doc.Lookup("data").StringValue()
	require.NotContains(t, data, `\u003c`, "JSON must not be HTML-escaped")
	require.False(t, strings.ContainsAny(data, "\n\t"), "JSON must be compact")
	require.EqualValues(t, doc.Lookup("version").AsInt64(), decodeSnapshot(t, data).Version)
	requireShape(t, doc, "outbox", outboxShape)
	requireShape(t, doc, "spawns", spawnShape)
	for _, step := range elementsOf(t, doc, "trace") {
		require.Equal(t, bson.TypeInt32, step.Document().Lookup("index").Type, "the index must be int32, even when AppendTrace computes it on the server")
	}
	for _, event := range elementsOf(t, doc, "processed") {
		require.Equal(t, bson.TypeString, event.Type)
	}
	timers, err := doc.Lookup("timers").Document().Elements()
	require.NoError(t, err)
	for _, timer := range timers {
		require.NotContains(t, timer.Key(), ".")
		require.Equal(t, bson.TypeDouble, timer.Value().Type)
	}
}

func requireShape(t *testing.T, doc bson.Raw, field string, shape map[string][]bson.Type) {
	t.Helper()
	for _, element := range elementsOf(t, doc, field) {
		keys := keysOf(t, element.Document())
		require.Len(t, keys, len(shape))
		for _, key := range keys {
			require.Contains(t, shape[key], element.Document().Lookup(key).Type, "%s.%s", field, key)
		}
	}
}

func keysOf(t *testing.T, doc bson.Raw) (keys []string) {
	t.Helper()
	elements, err := doc.Elements()
	require.NoError(t, err)
	for _, e := range elements {
		keys = append(keys, e.Key())
	}
	return keys
}

func elementsOf(t *testing.T, doc bson.Raw, field string) []bson.RawValue {
	t.Helper()
	require.Equal(t, bson.TypeArray, doc.Lookup(field).Type, field)
	values, err := doc.Lookup(field).Array().Values()
	require.NoError(t, err)
	return values
}

func (b *fixture) counterDocuments(t *testing.T) map[string]int64 {
	t.Helper()
	cursor, err := b.counters.Find(t.Context(), bson.D{{Key: "n", Value: bson.D{{Key: "$exists", Value: true}}}}) // skips the settings document that Setup stores in this collection
	require.NoError(t, err)
	var docs []bson.Raw
	require.NoError(t, cursor.All(t.Context(), &docs))
	values := map[string]int64{}
	for _, doc := range docs {
		require.Equal(t, []string{"_id", "n"}, keysOf(t, doc)[:2], "mongostore's fields must come after harel's")
		values[doc.Lookup("_id").StringValue()] = doc.Lookup("n").AsInt64()
	}
	return values
}

// testLargeTraceIndexes checks that trace indexes grow from int32 to int64, as with pymongo.
func testLargeTraceIndexes(t *testing.T, b *fixture) {
	for _, id := range []string{"appended", "committed"} {
		exe := &Execution{Header: mongostore.Header{ID: id, DefinitionID: "D", Status: "RUNNING"}}
		_, err := b.store.Commit(t.Context(), exe, mongostore.Changes{})
		require.NoError(t, err)
		require.NoError(t, b.store.AppendTrace(t.Context(), id, bson.D{{Key: "index", Value: int32(math.MaxInt32 - 2)}}))
		for i, next := range []bson.Type{bson.TypeInt32, bson.TypeInt64, bson.TypeInt64} {
			step := bson.D{{Key: "event_kind", Value: "Next"}}
			if id == "appended" {
				err = b.store.AppendTrace(t.Context(), id, step)
			} else {
				_, err = b.store.Commit(t.Context(), exe, mongostore.Changes{Trace: step})
			}
			require.NoError(t, err)
			doc := b.documents(t)[id]
			steps := elementsOf(t, doc, "trace")
			index := steps[len(steps)-1].Document().Lookup("index")
			require.EqualValues(t, math.MaxInt32-1+i, index.AsInt64())
			require.Equal(t, pymongoIntType(index.AsInt64()), index.Type)
			require.Equal(t, next, doc.Lookup("trace_next").Type)
			require.EqualValues(t, math.MaxInt32+i, doc.Lookup("trace_next").AsInt64())
		}
		b.requireSameTrace(t, id)
	}
}

// pymongoIntType returns the BSON type in which pymongo stores n.
func pymongoIntType(n int64) bson.Type {
	if n > math.MaxInt32 {
		return bson.TypeInt64
	}
	return bson.TypeInt32
}
