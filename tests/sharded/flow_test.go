package sharded_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// flowFixture is an engine on a database of its own, and the commands that it sends.
type flowFixture struct {
	*flow.Engine
	cluster  *mongotest.ShardedCluster
	db       *mongo.Database // its commands are not recorded
	clock    mongostoretest.Clock
	commands mongotest.Commands
}

func TestFlow(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1})
	for name, test := range map[string]func(*testing.T, *flowFixture){
		"a run uses one shard": testFlowRunUsesOneShard,
		"existing runs":        testFlowShardsExistingRuns,
		"other key":            testFlowOtherKey,
		"actions":              testFlowActions,
		"requests":             testFlowRequests,
		"repairs":              testFlowRepairs,
		"redo":                 testFlowRedo,
		"moved keys":           testFlowMovedKeys,
	} {
		f := &flowFixture{cluster: cluster, db: cluster.Client().Database(cluster.Database(0))}
		client := cluster.Client(options.Client().SetMonitor(f.commands.Monitor()))
		store := storetest.New(t, client, mongostore.Config{Database: f.db.Name(), Clock: &f.clock})
		f.Engine = storetest.NewEngine(t, store, flow.Options{})
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, f)
		})
	}
}

// registerNap registers a workflow that counts the calls of its step, and then sleeps for an hour.
func (f *flowFixture) registerNap(calls *int) *flow.Workflow[int, int] {
	return flow.Register(f.Engine, "nap", func(c *flow.Context, _ int) (int, error) {
		if err := flow.Do(c, "count", func(context.Context) error { *calls++; return nil }); err != nil {
			return 0, err
		}
		return 0, flow.Sleep(c, "nap", time.Hour)
	})
}

// shardsOf returns the shards that a find, or the first statement of a delete or an update, is sent to.
func (f *flowFixture) shardsOf(t *testing.T, command bson.Raw) (names []string) {
	t.Helper()
	name, collection := command.Index(0).Key(), command.Index(0).Value().StringValue()
	filter, ok := command.Lookup("filter").DocumentOK()
	if !ok {
		filter = command.Lookup(name+"s", "0", "q").Document()
	}
	shards, err := explainShardQuery(t, f.db, collection, filter).Lookup("shards").Array().Values()
	require.NoError(t, err)
	for _, shard := range shards {
		names = append(names, shard.Document().Lookup("shardName").StringValue())
	}
	return names
}

func testFlowRunUsesOneShard(t *testing.T, f *flowFixture) {
	ctx, calls := patientContext(t), 0
	shardConcurrently(t, func() error { return f.Shard(ctx) })
	nap := f.registerNap(&calls)
	f.clock.RunUntilIdle(t, f.Engine)
	for shard := range 2 {
		id := f.cluster.ValuesOn(f.db.Name(), "flow_executions", shard, 1)[0]
		f.commands.Reset()
		_, err := nap.Start(ctx, id, 0)
		require.NoError(t, err)
		f.clock.RunUntilIdle(t, f.Engine)
		stored, err := f.cluster.Shard(shard).Client().Database(f.db.Name()).Collection("flow_checkpoints").CountDocuments(ctx, bson.M{})
		require.NoError(t, err)
		require.EqualValues(t, 2, stored, "a new cluster puts a run and its checkpoints on the same shard")
		require.NoError(t, f.Delete(ctx, id))

		queries := slices.DeleteFunc(f.commands.Commands(), func(c mongotest.Command) bool {
			collection, _ := c.Body.Lookup(c.Name).StringValueOK()
			isCleanupScan := c.Body.Lookup("sort").Type != 0
			return collection != "flow_checkpoints" || c.Name == "insert" || isCleanupScan
		})
		require.Len(t, queries, 3, "two replays and the delete")
		for _, query := range queries {
			require.Equal(t, []string{fmt.Sprint("s", shard)}, f.shardsOf(t, query.Body), "%s", query.Body)
		}
	}
	require.Equal(t, 2, calls)
}

func testFlowShardsExistingRuns(t *testing.T, f *flowFixture) {
	ctx, calls := patientContext(t), 0
	run, err := f.registerNap(&calls).Start(ctx, "r", 0)
	require.NoError(t, err)
	f.clock.RunFor(t, time.Minute, f.Engine)

	require.NoError(t, f.Shard(ctx))
	f.clock.RunUntilIdle(t, f.Engine)

	_, err = run.Result(ctx)
	require.NoError(t, err)
	require.Equal(t, 1, calls)
	key, err := f.db.Client().Database("config").Collection("collections").FindOne(ctx, bson.M{"_id": f.db.Name() + ".flow_checkpoints"}).Raw()
	require.NoError(t, err)
	require.Equal(t, `{"_id.run": "hashed"}`, key.Lookup("key").String())
}

func testFlowOtherKey(t *testing.T, f *flowFixture) {
	ctx := patientContext(t)
	f.cluster.ShardCollection(f.db.Name(), "flow_checkpoints", bson.D{{Key: "_id", Value: "hashed"}})

	requireShardRejected(t, f.Shard(ctx), "flow_checkpoints", `{_id: "hashed"}`, "_id.run", "reshardCollection")
	require.NotContains(t, f.commands.Names(), "shardCollection")
	requireShardRejected(t, f.Setup(ctx), "flow_checkpoints", "_id.run")
	requireShardRejected(t, f.Run(ctx), "flow_checkpoints", "_id.run")
}
