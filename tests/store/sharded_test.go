package store_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// notBehindARouter maps each topic or test that TestContract/Sharded leaves out to the reason. Prefer adapting a
// test to adding it here.
var notBehindARouter = map[string]string{
	"Access": "starts its own standalone servers",
	"Conflict/UserUniqueIndexViolationIsNotConflict":             "a sharded collection takes no unique index without the shard key",
	"ClientOptions/ClientTimeoutAppliesToFrozenServer":           "starts its own replica set",
	"OutcomeReplicated/ClaimFailsWithoutMajorityAcknowledgement": "starts its own replica set",
}

func isLeftOut(testName string) bool {
	name, isSharded := strings.CutPrefix(testName, "TestContract/Sharded/")
	return isSharded && notBehindARouter[name] != ""
}

// shardExecutions shards the executions collection of a new database, if the server is a sharded cluster.
func (h *harness) shardExecutions(t *testing.T, client *mongo.Client, database string) {
	t.Helper()
	if h.server.IsSharded() {
		require.NoError(t, mongod.ShardCollection(t.Context(), client, database+".executions", d("_id", "hashed")))
	}
}

// requireChunksOnBothShards keeps a test on a sharded cluster from passing only because one shard has everything.
func (h *harness) requireChunksOnBothShards(t *testing.T, client *mongo.Client, database string) {
	t.Helper()
	if !h.server.IsSharded() {
		return
	}
	config := client.Database("config")
	var entry struct {
		UUID bson.Binary
		Key  bson.D
	}
	require.NoError(t, config.Collection("collections").FindOne(t.Context(), d("_id", database+".executions")).Decode(&entry))
	require.Equal(t, d("_id", "hashed"), entry.Key)
	var shards []string
	require.NoError(t, config.Collection("chunks").Distinct(t.Context(), "shard", d("uuid", entry.UUID)).Decode(&shards))
	require.GreaterOrEqual(t, len(shards), 2, "shards that own a chunk")
}

// idsOnOneShard returns n ascending IDs, for a test that expects executions with the same due time in the order
// of their creation. Executions on different shards have no such order.
func (b *bundle) idsOnOneShard(t *testing.T, n int) []string {
	t.Helper()
	if !b.server.IsSharded() {
		return numberedIDs("o-", n)
	}
	ids, err := mongod.ValuesOn(t.Context(), b.db.Client(), b.database+".executions", mongod.ShardName(1), n)
	require.NoError(t, err)
	return ids
}
