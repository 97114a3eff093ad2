package flow_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRunExecutesRunsWhileALargeQueueGetsItsNewIndexes(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, server: mongotest.Standalone(t)}
	f.client, f.db = f.server.Database(t)
	before := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
	require.NoError(t, before.Store().Setup(t.Context())) // as an earlier release leaves the queue
	old := make([]bson.D, 10_001)
	for i := range old {
		old[i] = bson.D{{Key: "_id", Value: fmt.Sprint(i)}}
	}
	_, err := f.client.Database(f.db).Collection("flow_executions").InsertMany(t.Context(), old)
	require.NoError(t, err)
	proxy, built := mongotest.NewProxy(t, f.server.Addr(t)), make(chan struct{})
	proxy.OnRequest(mongotest.Always(mongotest.Hold(built), "createIndexes"))
	e := f.engineOn(f.server.Client(t, mongotest.Through(proxy)), mongostore.Config{}, flow.Options{})
	w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
	lacksIndexes := func() bool {
		lacks, err := runquery.Open(before.Store()).LacksIndexes(f.ctx())
		require.NoError(t, err)
		return lacks
	}

	f.run(e)

	result(f, start(f, w, "new", 0))
	require.True(t, lacksIndexes())
	close(built)
	pollUntil(f, "the indexes exist", func() bool { return !lacksIndexes() })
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
