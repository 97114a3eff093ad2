package sharded_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// A snapshot read would fail this test, because it reads at the latest time that its own router knows.
func TestLoadSeesACommitThatAnotherRouterAcknowledged(t *testing.T) {
	t.Parallel()
	c := &executionsCluster{ShardedCluster: mongotest.StartSharded(t, mongotest.ShardedOptions{}), t: t}
	c.db = c.Database(0)
	c.ShardCollection(c.db, "executions", bson.D{{Key: "_id", Value: "hashed"}})
	writer, reader := c.openOn(c.Router(0).Client(), mongostore.Config{}), c.openOn(c.Router(1).Client(), mongostore.Config{})
	for _, id := range c.idsOn(1, 20) {
		c.create(writer, id, 0)
		require.NoError(t, reader.Load(patientContext(t), id, &execution{}))
	}
}
