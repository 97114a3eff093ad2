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

// TestRedoOfStoredRuns redoes a refunded run and a run with an error of its own, which a release has stored.
func TestRedoOfStoredRuns(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "restores a database for each release")
	forEachRelease(t, "sagas.json", func(t *testing.T, dir string) {
		db, _ := restoreDatabase(t, mongotest.ReplicaSet(t), filepath.Join(dir, "sagas"))
		ctx := t.Context()
		clock := mongostoretest.NewClock(stored.Now)
		app, err := stored.OpenSagas(db, clock, wf.Options{Name: "current"})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, app.Close(context.Background())) })
		engine := app.Engines[""]
		require.ErrorIs(t, engine.Resume(ctx, "unreached"), flow.ErrFinished, "the run does not record that it has undone nothing")

		for _, id := range []string{"undone", "unreached"} {
			require.NoError(t, engine.Redo(ctx, id), id)
		}

		clock.RunFor(t, 0, engine)
		all, err := app.ReadAll(ctx)
		require.NoError(t, err)
		require.Equal(t, "FAILED, hotel undone, flight failed", sagaState(all.Runs["undone"]))
		unreached, err := app.Read(ctx, "", "unreached")
		require.NoError(t, err)
		require.Equal(t, "DONE pay now", endOf(unreached), "the run has read its signal again")
		logs, err := app.Effects.Read(ctx)
		require.NoError(t, err)
		require.Len(t, logs["undone hotel"].Attempts, 2)
	})
}
