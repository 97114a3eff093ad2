package compat

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// testOldReleaseRespectsPause checks that the relays of an old release leave a paused execution alone, also after
// a commit, and deliver its entries after Resume.
func testOldReleaseRespectsPause(t *testing.T, server *mongotest.Server, program string) {
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	order := &struct{ mongostore.Header }{mongostore.Header{ID: "order", Status: "RUNNING"}}
	old := startPeer(t, server, database, program, "old")
	requireStatsAfterDrain := func(want mongostore.Stats) {
		old.do("drain executions")
		stats, err := store.Stats(t.Context())
		require.NoError(t, err)
		require.Equal(t, want, stats)
	}
	for _, event := range []string{"before", "during"} {
		_, err = store.Commit(t.Context(), order, mongostore.Changes{Emits: []mongostore.Emit{{TargetID: "ledger", Event: event}}})
		require.NoError(t, err)
		_, err = store.Pause(t.Context(), "order")
		require.NoError(t, err)
		requireStatsAfterDrain(mongostore.Stats{Pending: 1, Paused: 1})
	}
	_, err = store.Resume(t.Context(), "order")
	require.NoError(t, err)
	requireStatsAfterDrain(mongostore.Stats{})
}
