package sharded_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/shardkey"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

type shardExecution struct {
	mongostore.Header `bson:",inline"`
}

// shardFixture holds both stores on one database, and records the commands that they send.
type shardFixture struct {
	db         *mongo.Database
	executions *mongostore.Store
	events     *outbox.Store
	commands   sync.Map // set of command names
	onCommand  func(*event.CommandStartedEvent)
}

func newShardFixture(t *testing.T, uri, db string) *shardFixture {
	t.Helper()
	f := &shardFixture{onCommand: func(*event.CommandStartedEvent) {}}
	client := mongotest.Connect(t, uri, options.Client().SetMonitor(&event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			f.commands.Store(e.CommandName, true)
			f.onCommand(e)
		},
	}))
	f.db = client.Database(db)
	var err error
	f.executions, err = mongostore.New(client, mongostore.Config{Database: db})
	require.NoError(t, err)
	f.events, err = outbox.New(client, outbox.Config{Database: db})
	require.NoError(t, err)
	return f
}

func (f *shardFixture) requireNotSent(t *testing.T, names ...string) {
	t.Helper()
	for _, name := range names {
		_, sent := f.commands.Load(name)
		require.False(t, sent, "%s was sent", name)
	}
}

func (f *shardFixture) commit(t *testing.T, ids ...string) {
	t.Helper()
	for _, id := range ids {
		_, err := f.executions.Commit(t.Context(), &shardExecution{mongostore.Header{ID: id}}, mongostore.Changes{})
		assert.NoError(t, err)
	}
}

func (f *shardFixture) requireLoadable(t *testing.T, ids ...string) {
	t.Helper()
	for _, id := range ids {
		require.NoError(t, f.executions.Load(t.Context(), id, &shardExecution{}))
	}
}

func requireShardRejected(t *testing.T, err error, field string, reasons ...string) {
	t.Helper()
	var invalid *mongostore.ValidationError
	require.ErrorAs(t, err, &invalid)
	require.Equal(t, field, invalid.Field)
	for _, reason := range reasons {
		require.Contains(t, invalid.Reason, reason)
	}
}

// shardConcurrently calls shard from three goroutines.
func shardConcurrently(t *testing.T, shard func() error) {
	t.Helper()
	var wg sync.WaitGroup
	for range 3 {
		wg.Go(func() { assert.NoError(t, shard()) })
	}
	wg.Wait()
}

func TestShard(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{})
	for name, test := range map[string]func(*testing.T, *mongotest.ShardedCluster, *shardFixture){
		"empty":        testShardEmpty,
		"populated":    testShardPopulated,
		"ranges":       testShardRanges,
		"large range":  testShardLargeRange,
		"other key":    testShardOtherKey,
		"query plans":  testShardQueryPlans,
		"unique index": testShardUniqueIndex,
	} {
		f := newShardFixture(t, cluster.URI(), cluster.Database(0))
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, cluster, f)
		})
	}
}

func testShardEmpty(t *testing.T, cluster *mongotest.ShardedCluster, f *shardFixture) {
	shardConcurrently(t, func() error { return f.executions.Shard(t.Context(), mongostore.ShardOptions{}) })
	shardConcurrently(t, func() error { return f.events.Shard(t.Context()) })
	for _, coll := range []string{"executions", "outbox_events", "outbox_deliveries", "outbox_keys"} {
		for shard := range 2 {
			require.Len(t, cluster.ValuesOn(f.db.Name(), coll, shard, 1), 1)
		}
	}

	f.commands.Clear()
	require.NoError(t, f.executions.Shard(t.Context(), mongostore.ShardOptions{}))
	require.NoError(t, f.events.Shard(t.Context()))
	f.requireNotSent(t, "createIndexes", "shardCollection")
}

func testShardPopulated(t *testing.T, cluster *mongotest.ShardedCluster, f *shardFixture) {
	require.NoError(t, f.events.Setup(t.Context()))
	f.commit(t, "a", "b", "c")
	require.NoError(t, f.events.Transaction(t.Context(), func(ctx context.Context) error {
		return f.events.Append(ctx,
			outbox.Message{ID: "keyed", Type: "t", Key: "k", Payload: 1, Handlers: []string{"h"}},
			outbox.Message{ID: "keyless", Type: "t", Payload: 1, Handlers: []string{"h"}})
	}))

	require.NoError(t, f.executions.Shard(t.Context(), mongostore.ShardOptions{}))
	require.NoError(t, f.events.Shard(t.Context()))

	cluster.MoveChunkOf(f.db.Name(), "executions", "a", 1)
	cluster.MoveChunkOf(f.db.Name(), "outbox_deliveries", "k", 1)
	f.requireLoadable(t, "a", "b", "c")
	deliveries, err := f.events.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: 10})
	require.NoError(t, err)
	require.Len(t, deliveries, 2)
	for _, d := range deliveries {
		require.NoError(t, f.events.Complete(t.Context(), d))
	}
}

func testShardRanges(t *testing.T, cluster *mongotest.ShardedCluster, f *shardFixture) {
	opts := mongostore.ShardOptions{SplitAt: []string{"4", "8", "c"}}
	f.commit(t, "0", "4", "9", "f")
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	f.onCommand = func(e *event.CommandStartedEvent) {
		if e.CommandName == "split" {
			interrupt()
		}
	}
	require.ErrorIs(t, f.executions.Shard(ctx, opts), context.Canceled)

	var writer sync.WaitGroup
	writer.Go(func() { f.commit(t, "1", "5", "a", "d") })
	shardConcurrently(t, func() error { return f.executions.Shard(t.Context(), opts) })
	writer.Wait()

	for id, shard := range map[string]int{"0": 0, "4": 1, "7": 1, "8": 0, "c": 1, "f": 1} {
		require.Equal(t, shard, cluster.ShardOf(f.db.Name(), "executions", id), "ID %s", id)
	}
	f.requireLoadable(t, "0", "1", "4", "5", "9", "a", "d", "f")
	f.commands.Clear()
	require.NoError(t, f.executions.Shard(t.Context(), opts))
	f.requireNotSent(t, "createIndexes", "shardCollection", "split", "moveRange")
}

// testShardLargeRange moves the first range, which is several times the size that one migration can move.
func testShardLargeRange(t *testing.T, cluster *mongotest.ShardedCluster, f *shardFixture) {
	cluster.ShardCollection(f.db.Name(), "executions", bson.D{{Key: "_id", Value: 1}})
	cluster.MoveChunkOf(f.db.Name(), "executions", "a", 1)
	require.NoError(t, f.db.Client().Database("admin").RunCommand(t.Context(), bson.D{
		{Key: "configureCollectionBalancing", Value: f.db.Name() + ".executions"}, {Key: "chunkSize", Value: 1},
	}).Err())
	var docs []bson.M
	for i := range 35 {
		docs = append(docs, bson.M{"_id": fmt.Sprintf("a%02d", i), "padding": strings.Repeat("x", 100_000)})
	}
	_, err := f.db.Collection("executions").InsertMany(t.Context(), docs)
	require.NoError(t, err)

	require.NoError(t, f.executions.Shard(t.Context(), mongostore.ShardOptions{SplitAt: []string{"b"}}))

	for id, shard := range map[string]int{"a00": 0, "a17": 0, "a34": 0, "b": 1} {
		require.Equal(t, shard, cluster.ShardOf(f.db.Name(), "executions", id), "ID %s", id)
	}
	n, err := f.db.Collection("executions").CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, len(docs), n)
}

func testShardOtherKey(t *testing.T, cluster *mongotest.ShardedCluster, f *shardFixture) {
	cluster.ShardCollection(f.db.Name(), "executions", bson.D{{Key: "_id", Value: 1}})
	cluster.ShardCollection(f.db.Name(), "outbox_keys", bson.D{{Key: "n", Value: 1}})

	requireShardRejected(t, f.executions.Shard(t.Context(), mongostore.ShardOptions{}), "executions", "{_id: 1}", `{_id: "hashed"}`, "reshardCollection")
	requireShardRejected(t, f.events.Shard(t.Context()), "outbox_keys", "{n: 1}", `{_id: "hashed"}`, "reshardCollection")
	f.requireNotSent(t, "create", "createIndexes", "shardCollection")
}

func testShardUniqueIndex(t *testing.T, _ *mongotest.ShardedCluster, f *shardFixture) {
	unique := mongo.IndexModel{Keys: bson.D{{Key: "order", Value: 1}}, Options: options.Index().SetUnique(true)}
	_, err := f.db.Collection("executions").Indexes().CreateOne(t.Context(), unique)
	require.NoError(t, err)

	requireShardRejected(t, f.executions.Shard(t.Context(), mongostore.ShardOptions{}), "executions.order_1", "unique index")
	f.requireNotSent(t, "create", "shardCollection")
}

// testShardQueryPlans explains the queries of the catalog, and the probes that the doctor subcommand sends.
func testShardQueryPlans(t *testing.T, cluster *mongotest.ShardedCluster, f *shardFixture) {
	var queries []bson.Raw
	f.onCommand = func(e *event.CommandStartedEvent) {
		if e.CommandName == "find" && e.DatabaseName == "config" {
			queries = append(queries, slices.Clone(e.Command))
		}
	}
	require.NoError(t, f.executions.Shard(t.Context(), mongostore.ShardOptions{SplitAt: []string{"8"}}))
	require.NoError(t, f.events.Shard(t.Context()))
	client := cluster.Client()
	for _, coll := range []string{"executions", "outbox_deliveries", "outbox_events", "counters"} {
		layout, err := shardkey.ReadCluster(t.Context(), f.db, []string{coll})
		require.NoError(t, err)
		require.True(t, layout.HasProbe("s0"), coll)
		require.Equal(t, coll != "counters", layout.HasProbe("s1"), coll)
		for _, p := range layout.Probes {
			plan := explainShardQuery(t, client.Database(f.db.Name()), p.Collection, p.Filter)
			require.Equal(t, "SINGLE_SHARD", plan.Lookup("stage").StringValue())
			require.Equal(t, p.Shard, plan.Lookup("shards", "0", "shardName").StringValue())
		}
	}
	require.NotEmpty(t, queries)
	for _, q := range queries {
		explainShardQuery(t, client.Database("config"), q.Lookup("find").StringValue(), q.Lookup("filter"))
	}
}

// explainShardQuery returns the plan of a query, which must not scan the collection.
func explainShardQuery(t *testing.T, db *mongo.Database, coll string, filter any) bson.Raw {
	t.Helper()
	find := bson.D{{Key: "find", Value: coll}, {Key: "filter", Value: filter}}
	reply, err := db.RunCommand(t.Context(), bson.D{{Key: "explain", Value: find}}).Raw()
	require.NoError(t, err)
	plan := reply.Lookup("queryPlanner", "winningPlan").Document()
	require.NotContains(t, plan.String(), "COLLSCAN")
	return plan
}

func TestShardRejectsInvalidCalls(t *testing.T) {
	t.Parallel()
	f := newShardFixture(t, mongotest.Start(t, mongotest.Options{ReplicaSet: true}).URI(), "invalid")
	for field, splitAt := range map[string][]string{
		"ShardOptions.SplitAt":    slices.Repeat([]string{"a"}, 1001),
		"ShardOptions.SplitAt[0]": {""},
		"ShardOptions.SplitAt[1]": {"a", "b\xff"},
		"ShardOptions.SplitAt[2]": {"a", "b", "b"},
		"ShardOptions.SplitAt[3]": {"a", "b", "d", "c"},
		"client":                  nil,
	} {
		requireShardRejected(t, f.executions.Shard(t.Context(), mongostore.ShardOptions{SplitAt: splitAt}), field)
	}
	requireShardRejected(t, f.events.Shard(t.Context()), "client", "mongos")
	require.NoError(t, f.events.Transaction(t.Context(), func(ctx context.Context) error {
		requireShardRejected(t, f.executions.Shard(ctx, mongostore.ShardOptions{}), "ctx")
		requireShardRejected(t, f.events.Shard(ctx), "ctx")
		return nil
	}))
	f.requireNotSent(t, "create", "find")
}
