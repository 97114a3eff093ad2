package sharded_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// The tests in tests/store expect one claim to lease all due executions, even when a busy machine stalls a shard.
func TestFixtureClaimWaitsForASlowShard(t *testing.T) {
	t.Parallel()
	c := startExecutionsCluster(t)
	store := storetest.New(t, c.Client(), mongostore.Config{Database: c.db})
	c.create(store, c.idsOn(0, 1)[0], 1)
	c.create(store, c.idsOn(1, 1)[0], 1)
	mongotest.FailCommand(t, c.Shard(1).Client(), mongotest.FailPoint{
		Commands: []string{"find"}, Namespace: c.db + ".executions", Internal: true,
		Block: 1500 * time.Millisecond, // three times a poll's usual timeout
	})

	leases, err := store.Claim(patientContext(t), mongostore.ClaimOptions{})

	require.NoError(t, err)
	require.Len(t, leases, 2)
}
