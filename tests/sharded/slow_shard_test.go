package sharded_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// The contract expects one claim to lease all that is due, also when a busy machine stalls a shard.
func TestStoreOfTheTestsClaimsFromASlowShard(t *testing.T) {
	t.Parallel()
	c := startExecutionsCluster(t)
	store := storetest.New(t, c.Client(), mongostore.Config{Database: c.db})
	c.create(store, c.idsOn(0, 1)[0], 1)
	c.create(store, c.idsOn(1, 1)[0], 1)
	require.NoError(t, c.Shard(1).Client().Database("admin").RunCommand(t.Context(), bson.D{
		{Key: "configureFailPoint", Value: "failCommand"},
		{Key: "mode", Value: "alwaysOn"},
		{Key: "data", Value: bson.M{
			"failCommands": bson.A{"find"}, "namespace": c.db + ".executions", "failInternalCommands": true,
			"blockConnection": true, "blockTimeMS": 1500, // three times a poll's usual timeout
		}},
	}).Err())

	leases, err := store.Claim(patientContext(t), mongostore.ClaimOptions{})

	require.NoError(t, err)
	require.Len(t, leases, 2)
}
