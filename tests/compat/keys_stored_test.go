package compat

import (
	"context"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// TestStoredSignalKeys checks that a key which a release has stored without its signal's name deduplicates under any name. A new key of
// the same run deduplicates only under its own.
func TestStoredSignalKeys(t *testing.T) {
	t.Parallel()
	forEachRelease(t, "flow.json", func(t *testing.T, dir string) {
		db, _ := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "flow"))
		app, err := stored.OpenFlow(db, "", mongostoretest.NewClock(stored.Now), wf.Options{})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, app.Close(context.Background())) })
		engine := app.Engines[""]
		requireUnreadAfter := func(want int, id, key string) {
			t.Helper()
			for _, name := range []string{"item", "go", "other", "item"} {
				require.NoError(t, engine.Signal(t.Context(), id, name, "again", key), "%s %s", id, name)
			}
			run, err := engine.Describe(t.Context(), id)
			require.NoError(t, err)
			require.Equal(t, want, run.UnreadSignals, "%s %s", id, key)
		}
		requireUnreadAfter(2, "unread", "one")      // the run has read this signal
		requireUnreadAfter(2, "unread", "three")    // it has yet to read this one
		requireUnreadAfter(1, "continued", "early") // from an earlier period
		requireUnreadAfter(0, "done", "now")
		require.ErrorIs(t, engine.Signal(t.Context(), "done", "go", "again", "new"), flow.ErrFinished)

		requireUnreadAfter(2+3, "unread", "new")
		requireUnreadAfter(2+3, "unread", "one")
	})
}
