package costs_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// insertBacklogs inserts due executions: others of the definition "other", followed by own that alternate
// between "billing" and "mail". retries is how many of the own executions have a failed attempt.
func insertBacklogs(t *testing.T, executions *mongo.Collection, others, own, retries int) {
	t.Helper()
	var docs []any
	for i := range others + own {
		definition := "other"
		if i >= others {
			definition = []string{"billing", "mail"}[i%2]
		}
		doc := bson.D{
			{Key: "_id", Value: fmt.Sprintf("x-%05d", i)}, {Key: "definition_id", Value: definition}, {Key: "outbox", Value: outboxWithOneEvent(i)},
			{Key: "spawns", Value: bson.A{}}, {Key: "timers", Value: bson.D{}}, {Key: "due_at", Value: float64(1 + i)},
		}
		if i >= others && i < others+retries {
			doc = append(doc, bson.E{Key: "lease", Value: bson.D{{Key: "until", Value: 1.0}, {Key: "attempts", Value: 1}}})
		}
		docs = append(docs, doc)
	}
	_, err := executions.InsertMany(t.Context(), docs)
	require.NoError(t, err)
}

// The test captures the queries of a relay that has a competing claimer and retries, and explains them with
// another definition's backlog at the head of the queue.
func TestRelayQueriesUseIndexes(t *testing.T) {
	t.Parallel()
	const retries = 10
	for name, definitions := range map[string][]string{"All": nil, "OneDefinition": {"mail"}, "SeveralDefinitions": {"billing", "mail", "none"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, database := mongotest.Standalone(t).Database(t)
			db := client.Database(database)
			executions := db.Collection("executions")
			rival := newStore(t, client, database, mongostore.Config{ClaimByDefinition: true})
			insertBacklogs(t, executions, 0, 2*retries, 2*retries)
			queries := captureRelayQueries(t, database, rival, definitions)

			_, err := executions.DeleteMany(t.Context(), bson.D{})
			require.NoError(t, err)
			insertBacklogs(t, executions, min(len(definitions), 1)*500, 300, retries)
			for kind, query := range queries {
				skip, _ := query.Lookup("skip").AsInt64OK()
				maxExamined := skip + query.Lookup("limit").AsInt64() + int64(len(definitions)) + 1
				if kind == "first attempts" {
					maxExamined += retries
				}
				totals := mongotest.Explain(t, db, query)
				require.False(t, totals.CollectionScan() || totals.Stages["SORT"], "%s: %v", kind, totals.Stages)
				require.Positive(t, totals.Returned, kind)
				require.LessOrEqual(t, totals.KeysExamined, maxExamined, "%s: %s", kind, query)
				require.LessOrEqual(t, totals.DocsExamined, maxExamined, "%s: %s", kind, query)
				if kind == "next due" {
					require.Zero(t, totals.DocsExamined, "the index should cover the query")
				}
			}
		})
	}
}

// captureRelayQueries runs a relay until it has sent each kind of query, and returns the first of each kind.
// The rival store claims the relay's first page.
func captureRelayQueries(t *testing.T, database string, rival *mongostore.Store, definitions []string) map[string]bson.Raw {
	t.Helper()
	var mu sync.Mutex
	queries := map[string]bson.Raw{}
	has := func(kinds ...string) bool {
		mu.Lock()
		defer mu.Unlock()
		return !slices.ContainsFunc(kinds, func(kind string) bool { return queries[kind] == nil })
	}
	compete := sync.OnceFunc(func() {
		for _, id := range append(slices.Clone(definitions), "")[:max(len(definitions), 1)] {
			_, err := rival.Claim(t.Context(), mongostore.ClaimOptions{Limit: 1, DefinitionID: id})
			assert.NoError(t, err)
		}
	})
	monitor := &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			mu.Lock()
			defer mu.Unlock()
			if kind := relayQueryKind(e.Command); kind != "" && queries[kind] == nil {
				queries[kind] = slices.Clone(e.Command)
			}
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if !e.Reply.Lookup("cursor", "firstBatch", "0", "due_at").IsZero() {
				compete()
			}
		},
	}
	store, err := mongostore.New(mongotest.Standalone(t).Client(t, options.Client().SetMonitor(monitor)), mongostore.Config{
		Database: database, ClaimByDefinition: true, RelayKinds: mongostore.KindOutbox,
	})
	require.NoError(t, err)
	relay, err := store.NewRelay(mongostore.Handlers{Outbox: func(context.Context, mongostore.OutboxEntry) error {
		if !has("first attempts") {
			<-time.After(250 * time.Millisecond) // the retries exceed their share of the worker's time
		}
		return nil
	}}, mongostore.RelayConfig{Workers: 1, Definitions: definitions})
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- relay.Run(ctx) }()
	all := assert.Eventually(t, func() bool { return has("head", "skip", "first attempts", "next due") }, mongotest.Timeout, 10*time.Millisecond)
	stop()
	require.NoError(t, <-ended)
	require.True(t, all, "sent: %v", slices.Collect(maps.Keys(queries)))
	return queries
}

func relayQueryKind(command bson.Raw) string {
	has := func(path ...string) bool { return !command.Lookup(path...).IsZero() }
	switch {
	case has("filter", "due_at", "$gt"):
		return "next due"
	case !has("filter", "due_at", "$lte"):
		return ""
	case has("filter", "$or"):
		return "first attempts"
	case has("skip"):
		return "skip"
	}
	return "head"
}

// The test uses the profiler, which also covers writes and cached query plans.
func TestClaimByDefinitionCostIgnoresOtherBacklogs(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	db := client.Database(database)
	store := newStore(t, client, database, mongostore.Config{ClaimByDefinition: true})
	cost := func(others int) (total commandCost) {
		_, err := db.Collection("executions").DeleteMany(t.Context(), bson.D{})
		require.NoError(t, err)
		insertBacklogs(t, db.Collection("executions"), others, 20, 4)
		for _, c := range profileCommands(t, db, func() {
			for _, id := range []string{"mail", "billing", "none"} {
				_, err := store.Claim(t.Context(), mongostore.ClaimOptions{Limit: 5, DefinitionID: id})
				require.NoError(t, err)
			}
		}) {
			total = commandCost{total.KeysExamined + c.KeysExamined, total.DocsExamined + c.DocsExamined}
		}
		return total
	}
	small := cost(2)
	require.Positive(t, small.DocsExamined)
	require.Equal(t, small, cost(1000))
}

// The $nin on _id must not make the planner choose the _id index and sort in memory.
func TestClaimSkippingLockedExecutionsUsesIndex(t *testing.T) {
	t.Parallel()
	const limit = 5
	client, database := mongotest.Standalone(t).Database(t)
	db := client.Database(database)
	newStore(t, client, database, mongostore.Config{})
	insertDue(t, db.Collection("executions"), 500, outboxWithOneEvent)
	locked := []string{"x-0000000", "x-0000419"} // the first two executions in the queue
	q := document.DueQuery(1000, nil, document.DueRange{Except: locked, Limit: limit})
	find, err := bson.Marshal(bson.D{
		{Key: "find", Value: "executions"}, {Key: "filter", Value: q.Filter}, {Key: "projection", Value: q.Fields},
		{Key: "sort", Value: q.Sort}, {Key: "limit", Value: q.Limit},
	})
	require.NoError(t, err)
	totals := mongotest.Explain(t, db, find)
	require.False(t, totals.CollectionScan() || totals.Stages["SORT"], "%v", totals.Stages)
	require.EqualValues(t, limit, totals.Returned)
	require.EqualValues(t, limit+len(locked), totals.DocsExamined)
}
