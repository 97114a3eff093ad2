package mongotest

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

func TestShardedCluster(t *testing.T) {
	SkipIfShort(t, "starts a sharded cluster")
	t.Parallel()
	began := time.Now()
	c := StartSharded(t, ShardedOptions{})
	t.Logf("started in %s", time.Since(began))
	db, hashed := c.Database(1), bson.D{{Key: "_id", Value: "hashed"}}
	require.Equal(t, 1, c.ShardOf(db, "unsharded", "a"))

	c.ShardCollection(db, "hashed", hashed)
	id := fillShards(t, c, db, "hashed")
	for _, to := range []int{1, 0} {
		c.MoveChunkOf(db, "hashed", id, to)
		require.Equal(t, to, c.ShardOf(db, "hashed", id))
		require.Contains(t, storedIDs(t, c.Shard(to).Client(), db, "hashed"), id)
		require.NotContains(t, storedIDs(t, c.Shard(1-to).Client(), db, "hashed"), id)
	}
	require.NoError(t, c.MoveRandomChunk(db, "hashed"))

	c.ShardCollection(db, "ranged", bson.D{{Key: "_id", Value: 1}})
	c.Distribute(db, "ranged", "m")
	fillShards(t, c, db, "ranged")

	_, err := c.Client().Database(db).Collection("populated").InsertOne(t.Context(), bson.M{"_id": "a"})
	require.NoError(t, err)
	c.ShardCollection(db, "populated", hashed)
	c.Distribute(db, "populated")
	fillShards(t, c, db, "populated")

	checkShardedFailPoints(t, c, db)

	c.Shard(0).Primary().Kill()
	c.Router(0).Kill()
	c.Shard(0).Node(0).Restart()
	c.Router(0).Restart()
	require.Len(t, storedIDs(t, c.Router(0).Client(), db, "hashed"), 6)
	viaProxy := Connect(t, NewProxy(t, c.Server().Addr(t)).URI())
	require.Len(t, storedIDs(t, viaProxy, db, "hashed"), 6)
}

// fillShards inserts three documents for each shard, checks that they are stored there, and returns an ID on
// shard 0.
func fillShards(t *testing.T, c *ShardedCluster, db, coll string) string {
	t.Helper()
	for shard := range 2 {
		ids := c.ValuesOn(db, coll, shard, 3)
		for _, id := range ids {
			_, err := c.Client().Database(db).Collection(coll).InsertOne(t.Context(), bson.M{"_id": id})
			require.NoError(t, err)
		}
		require.Subset(t, storedIDs(t, c.Shard(shard).Client(), db, coll), ids)
	}
	return c.ValuesOn(db, coll, 0, 1)[0]
}

func storedIDs(t *testing.T, client *mongo.Client, db, coll string) (ids []string) {
	t.Helper()
	require.NoError(t, client.Database(db).Collection(coll).Distinct(t.Context(), "_id", bson.D{}).Decode(&ids))
	return ids
}

func checkShardedFailPoints(t *testing.T, c *ShardedCluster, db string) {
	t.Helper()
	find := func(router int, coll string) error {
		return c.Router(router).Client().Database(db).Collection(coll).FindOne(t.Context(), bson.M{"_id": bson.M{"$lt": "m"}}).Err()
	}
	fp := FailPoint{Commands: []string{"find"}, Namespace: db + ".ranged", ErrorCode: 2}
	clearRouters := c.Server().FailCommand(t, fp)
	require.ErrorContains(t, find(0, "ranged"), "failCommand")
	require.ErrorContains(t, find(1, "ranged"), "failCommand")
	clearRouters()

	fp.Internal = true
	clearShard := FailCommand(t, c.Shard(0).Client(), fp)
	require.ErrorContains(t, find(0, "ranged"), "failCommand")
	require.NoError(t, find(0, "hashed"))
	clearShard()
}
