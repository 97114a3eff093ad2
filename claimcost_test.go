package mongostore_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// A claim examines what it takes, however much more is due. The profiler tells what it did cost: an
// explain afterwards would meet what the claim has taken.
func TestAClaimExaminesNoMoreThanItTakes(t *testing.T) {
	t.Parallel()
	const due, limit = 3_000, 200
	client, database := mongotest.Standalone(t).Database(t)
	db := client.Database(database)
	store := newStore(t, client, database, mongostore.Config{})
	storeDue(t, db.Collection("executions"), due, oneEvent)
	for range 3 { // the planner remembers what won its trial
		commands := profiled(t, db, func() {
			leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{Limit: limit})
			require.NoError(t, err)
			require.Len(t, leases, limit)
			for _, l := range leases {
				require.Len(t, l.Outbox, 1)
			}
			require.NoError(t, store.Complete(t.Context(), leases[0]))
		})
		require.Len(t, commands, 3, "look, take, complete")
		look, take := commands[0], commands[1]
		t.Logf("look %+v, take %+v", look, take)
		require.LessOrEqual(t, take.KeysExamined, 2*limit+1)
		require.LessOrEqual(t, take.DocsExamined, limit)
		require.LessOrEqual(t, look.KeysExamined, 3*limit+1, "what was claimed stands in front")
		require.LessOrEqual(t, look.DocsExamined, 3*limit+1)
	}
}

// A claim for long reads back what it took, which is more than the server gives at once by itself.
func TestAClaimOfManyLeavesNoCursor(t *testing.T) {
	t.Parallel()
	const many = 150
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	var sent mongotest.Commands
	store := newStore(t, server.Client(t, options.Client().SetMonitor(sent.Monitor())), database, mongostore.Config{})
	storeDue(t, client.Database(database).Collection("executions"), many, oneEvent)
	sent.Reset()
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{Limit: many, LeaseFor: 24 * time.Hour})
	require.NoError(t, err)
	require.Len(t, leases, many)
	require.Equal(t, []string{"find", "update", "find"}, sent.Names())
}

func oneEvent(i int) bson.A {
	return bson.A{bson.D{{Key: "seq", Value: i + 1}, {Key: "target_id", Value: nil}, {Key: "event", Value: "{}"}}}
}

// examined is what one command cost.
type examined struct{ KeysExamined, DocsExamined int }

// profiled gives what the commands on executions cost that do sends, in their order.
func profiled(t *testing.T, db *mongo.Database, do func()) (commands []examined) {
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

// storeDue stores executions that are due since long ago, in another order than that of their ids.
func storeDue(t *testing.T, executions *mongo.Collection, n int, outbox func(i int) bson.A) {
	t.Helper()
	const batch = 10_000
	for from := 0; from < n; from += batch {
		docs := make([]any, 0, batch)
		for i := from; i < min(from+batch, n); i++ {
			docs = append(docs, bson.D{
				{Key: "_id", Value: fmt.Sprintf("x-%07d", i*7919%n)}, {Key: "outbox", Value: outbox(i)}, {Key: "spawns", Value: bson.A{}},
				{Key: "timers", Value: bson.D{}}, {Key: "due_at", Value: 1 + float64(i)/1000},
			})
		}
		_, err := executions.InsertMany(t.Context(), docs, options.InsertMany().SetOrdered(false))
		require.NoError(t, err)
	}
}

// An execution whose timer was cancelled may look due until a claim meets it.
func TestWhatOnlyLooksDueHoldsBackNothing(t *testing.T) {
	t.Parallel()
	const looksDue = 20_000
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	var sent mongotest.Commands
	store := newStore(t, server.Client(t, options.Client().SetMonitor(sent.Monitor())), database, mongostore.Config{})
	executions := client.Database(database).Collection("executions")
	storeDue(t, executions, looksDue, func(int) bson.A { return bson.A{} })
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
	t.Logf("%d commands mend the rest", len(sent.Names()))
	require.Empty(t, claim())
	require.Equal(t, []string{"find"}, sent.Names(), "nothing looks due")
	left, err := executions.CountDocuments(t.Context(), bson.D{{Key: "due_at", Value: bson.D{{Key: "$exists", Value: true}}}})
	require.NoError(t, err)
	require.EqualValues(t, 1, left, "what is held")
}

// After a large page of single events a claim reads less of each execution.
func TestAClaimAfterManySingleEventsCarriesAllEntries(t *testing.T) {
	t.Parallel()
	const page, events = 100, 5
	client, database := mongotest.Standalone(t).Database(t)
	store := newStore(t, client, database, mongostore.Config{})
	storeDue(t, client.Database(database).Collection("executions"), 2*page, func(i int) (outbox bson.A) {
		for k := range 1 + i/page*(events-1) {
			outbox = append(outbox, oneEvent(i*events+k)...)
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
