package compat

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/compat/stored"
)

// TestStoredIncident reads the labels, carried metadata and stuck entries of earlier releases,
// and then delivers the stuck entries.
func TestStoredIncident(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "incident.json", func(t *testing.T, dir string) {
		ctx := t.Context()
		db, recorded := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "incident"))
		before, err := stored.ReadIncident(ctx, db)
		require.NoError(t, err)
		requireSameJSON(t, recorded["incident"], before)

		store, events, err := stored.OpenIncident(db, mongostoretest.NewClock(stored.Now.Add(stored.Century).AddDate(2, 0, 0)))
		require.NoError(t, err)
		require.NoError(t, store.Setup(ctx))
		require.NoError(t, events.Setup(ctx))
		leases, err := store.Claim(ctx, mongostore.ClaimOptions{Limit: 10})
		require.NoError(t, err)
		require.Len(t, leases, 3)
		for _, lease := range leases {
			require.Equal(t, stored.Carried, lease.Outbox[0].Carried())
			require.NoError(t, store.Complete(ctx, lease))
		}
		deliveries, err := events.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"stuck", "leased"}, Limit: 10})
		require.NoError(t, err)
		require.Len(t, deliveries, 2)
		require.NoError(t, events.Complete(ctx, deliveries...))

		after, err := stored.ReadIncident(ctx, db)
		require.NoError(t, err)
		require.Empty(t, after.Stuck)
		require.Empty(t, after.Carried)
		require.Equal(t, before.Labels, after.Labels)
	})
}
