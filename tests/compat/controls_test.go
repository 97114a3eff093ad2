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

// TestStoredControls reads the pauses, revoked leases and long-running work of earlier releases, and then delivers
// their entries: those of paused executions only after Resume.
func TestStoredControls(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "controls.json", func(t *testing.T, dir string) {
		ctx := t.Context()
		db, recorded := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "controls"))
		before, err := stored.ReadControls(ctx, db)
		require.NoError(t, err)
		requireSameJSON(t, recorded["controls"], before)

		store, events, err := stored.OpenIncident(db, mongostoretest.NewClock(stored.Now.Add(stored.Century).AddDate(2, 0, 0)))
		require.NoError(t, err)
		var delivered []string
		relay, err := store.NewRelay(stored.HandleAll(func(e mongostore.Entry) error {
			if event, ok := e.(mongostore.OutboxEntry); ok {
				delivered = append(delivered, event.ExecutionID)
			}
			return nil
		}), mongostore.RelayConfig{Workers: 1, TimersPassBackoff: true})
		require.NoError(t, err)
		requireDrain := func(wantEvents []string, want mongostore.Stats) {
			delivered = nil
			_, err := relay.Drain(ctx)
			require.NoError(t, err)
			require.ElementsMatch(t, wantEvents, delivered)
			stats, err := store.Stats(ctx)
			require.NoError(t, err)
			require.Equal(t, want, stats)
		}
		requireDrain([]string{"hung", "interrupted", "passed"}, mongostore.Stats{Pending: 2, Paused: 3, Dead: 1})
		for _, id := range before.Paused {
			_, err := store.Resume(ctx, id)
			require.NoError(t, err)
		}
		requireDrain([]string{"paused", "paused-leased"}, mongostore.Stats{Dead: 1})

		deliveries, err := events.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"leased", "interrupted", "stuck", "dead", "hung"}, Limit: 10})
		require.NoError(t, err)
		require.Len(t, deliveries, 4)
		require.NoError(t, events.Complete(ctx, deliveries...))
	})
}
