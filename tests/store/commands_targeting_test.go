package store_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// exerciseTargeting checks which shards a router sends the store's writes to.
func exerciseTargeting(t *testing.T, h *harness) {
	if h.server.IsSharded() {
		run(t, h.withIndexes, targetingTests)
	}
}

var targetingTests = tests{
	// These filters select by an $in with one ID, which the router must recognize as one value of the shard key.
	"EachUpdateOfALeaseReachesOneShard": func(t *testing.T, b *bundle) {
		b.enqueue(t, emitN(1), "a", "b")
		b.enqueue(t, emitN(25), "many-entries")
		b.enqueue(t, timerChanges(arm("due", 1)), "timer")
		sent := b.recordCommands(t)
		leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		require.Len(t, leases, 4)
		for _, l := range leases {
			require.NoError(t, b.store.Extend(t.Context(), l, time.Minute))
		}
		require.NoError(t, b.store.Release(t.Context(), leases[0]))
		for _, l := range leases[1:] {
			require.NoError(t, b.store.Complete(t.Context(), l))
		}

		statements := 0
		for _, c := range sent.Commands() {
			for _, statement := range arrayValues(t, c.Body, "updates") {
				require.Len(t, b.shardsReachedBy(t, statement.Document()), 1, "%s", statement)
				statements++
			}
		}
		require.GreaterOrEqual(t, statements, 3*len(leases))
	},
}

// shardsReachedBy explains an update statement and returns the plan of each shard.
func (b *bundle) shardsReachedBy(t *testing.T, statement bson.Raw) []bson.RawValue {
	t.Helper()
	update := d("update", "executions", "updates", bson.A{statement})
	reply, err := b.db.RunCommand(t.Context(), d("explain", update, "verbosity", "queryPlanner")).Raw()
	require.NoError(t, err)
	return arrayValues(t, reply.Lookup("queryPlanner", "winningPlan").Document(), "shards")
}
