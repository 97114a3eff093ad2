package costs_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// A claim's cost depends on its limit, not on the backlog. The test uses the profiler, because an explain run
// afterwards would see the executions that the claim has already leased.
func TestClaimCostIsIndependentOfBacklog(t *testing.T) {
	t.Parallel()
	const due, limit = 3_000, 200
	client, database := mongotest.Standalone(t).Database(t)
	db := client.Database(database)
	store := newRecordedStore(t, mongotest.Standalone(t), database, mongostore.Config{}, &mongotest.Commands{})
	insertDue(t, db.Collection("executions"), due, outboxWithOneEvent)
	for range 3 { // repeat, because later claims use the cached query plan
		commands := profileCommands(t, db, func() {
			leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{Limit: limit})
			require.NoError(t, err)
			require.Len(t, leases, limit)
			for _, l := range leases {
				require.Len(t, l.Outbox, 1)
			}
			require.NoError(t, store.Complete(t.Context(), leases[0]))
		})
		require.Len(t, commands, 3, "expected a find, a claim update and a completion")
		find, update := commands[0], commands[1]
		t.Logf("find %+v, update %+v", find, update)
		require.LessOrEqual(t, update.KeysExamined, 2*limit+1)
		require.LessOrEqual(t, update.DocsExamined, limit)
		require.LessOrEqual(t, find.KeysExamined, 3*limit+1, "the find may scan the leases of earlier rounds, but no more")
		require.LessOrEqual(t, find.DocsExamined, 3*limit+1)
	}
}

// A claim with a long lease reads its executions back, here more than the server's default first batch.
func TestLargeClaimNeedsNoGetMore(t *testing.T) {
	t.Parallel()
	const many = 150
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	var sent mongotest.Commands
	store := newRecordedStore(t, server, database, mongostore.Config{}, &sent)
	insertDue(t, client.Database(database).Collection("executions"), many, outboxWithOneEvent)
	sent.Reset()
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{Limit: many, LeaseFor: 24 * time.Hour})
	require.NoError(t, err)
	require.Len(t, leases, many)
	require.Equal(t, []string{"find", "update", "find"}, sent.Names())
}

func outboxWithOneEvent(i int) bson.A {
	return bson.A{bson.D{{Key: "seq", Value: i + 1}, {Key: "target_id", Value: nil}, {Key: "event", Value: "{}"}}}
}

// commandCost is the profiler's record of the index keys and documents that one command examined.
type commandCost struct{ KeysExamined, DocsExamined int }

// profileCommands runs do, and returns the cost of each command on the executions collection, in order.
func profileCommands(t *testing.T, db *mongo.Database, do func()) (commands []commandCost) {
	t.Helper()
	level := func(n int) { require.NoError(t, db.RunCommand(t.Context(), bson.D{{Key: "profile", Value: n}}).Err()) }
	require.NoError(t, db.Collection("system.profile").Drop(t.Context()))
	level(2)
	do()
	level(0)
	cursor, err := db.Collection("system.profile").Find(t.Context(), bson.D{{Key: "ns", Value: db.Name() + ".executions"}})
	require.NoError(t, err)
	require.NoError(t, cursor.All(t.Context(), &commands))
	return commands
}

// insertDue inserts n long-overdue executions, whose due order differs from their ID order.
func insertDue(t *testing.T, executions *mongo.Collection, n int, outbox func(i int) bson.A) {
	t.Helper()
	const batch = 10_000
	for from := 0; from < n; from += batch {
		docs := make([]any, 0, batch)
		for i := from; i < min(from+batch, n); i++ {
			docs = append(docs, bson.D{
				{Key: "_id", Value: fmt.Sprintf("x-%07d", i*7919%n)}, {Key: "outbox", Value: outbox(i)}, {Key: "spawns", Value: bson.A{}},
				{Key: "timers", Value: bson.D{}}, {Key: "due_at", Value: 1 + float64(i)/1000},
				{Key: "version", Value: 1}, {Key: "commits", Value: bson.M{document.SlotKey(1): bson.ObjectID(document.NewCommitID(1))}},
			})
		}
		_, err := executions.InsertMany(t.Context(), docs, options.InsertMany().SetOrdered(false))
		require.NoError(t, err)
	}
}

// An execution whose timer was cancelled keeps a stale due_at until a claim recomputes it.
func TestStaleDueAtDoesNotHideDueExecutions(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	const stale = 20_000
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	var sent mongotest.Commands
	store := newRecordedStore(t, server, database, mongostore.Config{}, &sent)
	executions := client.Database(database).Collection("executions")
	insertDue(t, executions, stale, func(int) bson.A { return bson.A{} })
	_, err := store.Commit(t.Context(), newOrder("fresh"), mongostore.Changes{Emits: []mongostore.Emit{{Event: 1}}})
	require.NoError(t, err)

	claim := func() []*mongostore.Lease {
		sent.Reset()
		leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		return leases
	}
	start := time.Now()
	leases := claim()
	t.Logf("%v: %v", time.Since(start), sent.Names())
	require.Len(t, leases, 1)
	require.Equal(t, "fresh", leases[0].ExecutionID)
	require.LessOrEqual(t, len(sent.Names()), 8)

	require.Empty(t, claim())
	t.Logf("%d commands recomputed the remaining due_at values", len(sent.Names()))
	require.Empty(t, claim())
	require.Equal(t, []string{"find"}, sent.Names(), "no stale due_at should remain")
	left, err := executions.CountDocuments(t.Context(), bson.D{{Key: "due_at", Value: bson.D{{Key: "$exists", Value: true}}}})
	require.NoError(t, err)
	require.EqualValues(t, 1, left, "only the leased execution should have a due_at")
}

// After a large page of single events a claim fetches fewer entries, which must not truncate a lease.
func TestClaimAfterPageOfSingleEventsCarriesAllEntries(t *testing.T) {
	t.Parallel()
	const page, events = 100, 5
	client, database := mongotest.Standalone(t).Database(t)
	store := newRecordedStore(t, mongotest.Standalone(t), database, mongostore.Config{}, &mongotest.Commands{})
	insertDue(t, client.Database(database).Collection("executions"), 2*page, func(i int) (outbox bson.A) {
		for k := range 1 + i/page*(events-1) {
			outbox = append(outbox, outboxWithOneEvent(i*events+k)...)
		}
		return outbox
	})
	for _, want := range []int{1, events} {
		leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{Limit: page})
		require.NoError(t, err)
		require.Len(t, leases, page)
		for _, l := range leases {
			require.Len(t, l.Outbox, want)
		}
	}
}
