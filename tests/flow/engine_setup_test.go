package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// A build also waits while a member of the replica set is down.
func TestUpgradeExecutesRunsWhileTheNewIndexesBuild(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, server: mongotest.Standalone(t)}
	f.client, f.db = f.server.Database(t)
	before := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
	require.NoError(t, before.Store().Setup(t.Context())) // as an earlier release leaves the queue
	proxy, built := mongotest.NewProxy(t, f.server.Addr(t)), make(chan struct{})
	proxy.OnRequest(mongotest.Always(mongotest.Hold(built), "createIndexes"))
	e := f.engineOn(f.server.Client(t, mongotest.Through(proxy)), mongostore.Config{}, flow.Options{})
	w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
	lacksIndexes := func() bool {
		lacks, err := runquery.Open(before.Store()).LacksIndexes(f.ctx())
		require.NoError(t, err)
		return lacks
	}

	start(f, w, "drained", 0)
	ctx, cancel := context.WithCancel(f.ctx())
	go func() {
		defer cancel()
		for proxy.Seen("createIndexes") == 0 && ctx.Err() == nil {
			time.Sleep(5 * time.Millisecond)
		}
	}()
	_, err := e.Drain(ctx)
	require.NoError(t, err)
	f.requireStatus(e, "drained", "DONE")

	f.run(e)
	result(f, start(f, w, "new", 0))
	require.True(t, lacksIndexes())
	close(built)
	pollUntil(f, "the indexes exist", func() bool { return !lacksIndexes() })
}

func TestOnlyOneDrainWaitsForTheNewIndexes(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits until Drain leaves the build to the server")
	f := &fixture{t: t, server: mongotest.Standalone(t)}
	f.client, f.db = f.server.Database(t)
	require.NoError(t, f.engineOn(f.client, mongostore.Config{}, flow.Options{}).Store().Setup(t.Context()))
	proxy, built := mongotest.NewProxy(t, f.server.Addr(t)), make(chan struct{})
	defer close(built)
	proxy.OnRequest(mongotest.Always(mongotest.Hold(built), "createIndexes"))
	e := f.engineOn(f.server.Client(t, mongotest.Through(proxy)), mongostore.Config{}, flow.Options{})
	start(f, registerProcedure(e, "w", func(*flow.Context) error { return nil }), "r", 0)

	f.drain(e)
	f.drain(e)

	require.LessOrEqual(t, proxy.Seen("createIndexes"), 1)
}

func TestDrainTalliesTheRunsThatHaveFinished(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
		w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
		start(f, w, "earlier", 0)
		require.NoError(t, e.Terminate(f.ctx(), "earlier", ""))
		_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), "earlier", bson.M{"$inc": bson.M{"finished_at": -60}})
		require.NoError(t, err)

		f.drain(e)

		require.NoError(t, e.Delete(f.ctx(), "earlier"))
		finished, err := runquery.Open(e.Store()).ReadFinished(f.ctx(), time.Now(), 10)
		require.NoError(t, err)
		require.Len(t, finished.Counts, 1)
		require.EqualValues(t, 1, finished.Counts[0].Runs)
	})
}
