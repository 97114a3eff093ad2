package compat

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// testOldReleaseDeliversMetadata checks that an old release delivers entries with propagated metadata.
func testOldReleaseDeliversMetadata(t *testing.T, server *mongotest.Server, program string) {
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{
		Database: database, Carry: func(context.Context) map[string]string { return map[string]string{"traceparent": "00-1-2-01"} },
	})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	order := &struct{ mongostore.Header }{mongostore.Header{ID: "order", Status: "RUNNING"}}
	for i := range 2 {
		_, err = store.Commit(t.Context(), order, mongostore.Changes{
			Emits:  []mongostore.Emit{{TargetID: "ledger", Event: fmt.Sprint(i)}},
			Spawns: []mongostore.Spawn{{ChildID: fmt.Sprint("child-", i)}},
			Timers: []mongostore.TimerOp{{Path: fmt.Sprint("a.", i), FireAt: time.Now()}},
		})
		require.NoError(t, err)
	}
	startPeer(t, server, database, program, "old").do("drain executions")

	stats, err := store.Stats(t.Context())
	require.NoError(t, err)
	require.Zero(t, stats, "no entry may be pending or dead-lettered")
	var ledger struct {
		mongostore.Header
		Entries []string
	}
	require.NoError(t, store.Load(t.Context(), "ledger", &ledger))
	require.Equal(t, []string{"0 old", "1 old"}, ledger.Entries)
}
