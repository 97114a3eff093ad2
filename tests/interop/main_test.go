package interop

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

// prefixes maps each storage layout to its collection prefix: "harel" is harel 0.9.0, and "legacy" is the
// earlier layout, with 18-field snapshots.
var prefixes = map[string]string{"legacy": "", "harel": "harel_"}

// traceMax is the number of trace steps that harel and mongostore keep.
const traceMax = 50

// TestInterop runs harel and mongostore on the same documents, in both storage layouts and with harel's sync
// and async stores.
func TestInterop(t *testing.T) {
	python := requirePython(t)
	tests := map[string]func(t *testing.T, b *fixture){
		"HarelWrites":             testHarelWrites,
		"GoWrites":                testGoWrites,
		"GoWritesWithMetadata":    testGoWritesWithMetadata,
		"GoDeletesHarelExecution": testGoDeletesHarelExecution,
		"HarelRunsGoExecution":    testHarelRunsGoExecution,
		"TimerPaths":              testTimerPaths,
		"TraceBeforeFirstCommit":  testTraceBeforeFirstCommit,
		"TimerPrecision":          testTimerPrecision,
		"GoReschedulesTTL":        testGoReschedulesTTL,
		"LargeTraceIndexes":       testLargeTraceIndexes,
		"AlternatingCommits":      testAlternatingCommits,
		"PartialStruct":           testPartialStruct,
		"ConcurrentCommits":       testConcurrentCommits,
	}
	for _, layout := range []string{"legacy", "harel"} {
		for _, mode := range []string{"sync", "async"} {
			t.Run(layout+"/"+mode, func(t *testing.T) {
				t.Parallel()
				server := mongotest.Standalone(t)
				process := startHarel(t, python, server.URI(), layout, mode)
				for name, test := range tests {
					t.Run(name, func(t *testing.T) {
						t.Parallel()
						test(t, newFixture(t, server, process, layout))
					})
				}
			})
		}
	}
}

// fixture is a per-test database shared by a Store and a harel store.
type fixture struct {
	layout        string
	store         *mongostore.Store
	metadataStore *mongostore.Store // adds propagated metadata to entries
	damage        *damageLog
	harel         *harelClient
	executions    *mongo.Collection
	counters      *mongo.Collection
}

func newFixture(t *testing.T, server *mongotest.Server, process *harelProcess, layout string) *fixture {
	client, name := server.Database(t)
	b := &fixture{layout: layout, damage: &damageLog{}, harel: &harelClient{process: process, database: name, t: t}}
	cfg := mongostore.Config{Database: name, Prefix: prefixes[layout], TraceMax: traceMax, OnDamaged: b.damage.add}
	var err error
	b.store, err = mongostore.New(client, cfg)
	require.NoError(t, err)
	require.NoError(t, b.store.Setup(t.Context()))
	cfg.Carry = func(context.Context) map[string]string { return map[string]string{"traceparent": "00-1-2-01"} }
	b.metadataStore, err = mongostore.New(client, cfg)
	require.NoError(t, err)
	b.executions = client.Database(name).Collection(prefixes[layout] + "executions")
	b.counters = client.Database(name).Collection(prefixes[layout] + "counters")
	return b
}

// documents returns all execution documents by ID.
func (b *fixture) documents(t *testing.T) map[string]bson.Raw {
	t.Helper()
	cursor, err := b.executions.Find(t.Context(), bson.D{})
	require.NoError(t, err)
	var docs []bson.Raw
	require.NoError(t, cursor.All(t.Context(), &docs))
	byID := make(map[string]bson.Raw, len(docs))
	for _, doc := range docs {
		byID[doc.Lookup("_id").StringValue()] = doc
	}
	return byID
}
