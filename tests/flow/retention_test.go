package flow_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// countStoredCheckpoints counts the checkpoints of all generations of a run, even if the run is gone.
func countStoredCheckpoints(f *fixture, id string) int {
	f.t.Helper()
	n, err := f.client.Database(f.db).Collection("flow_checkpoints").CountDocuments(f.ctx(), bson.M{"_id.run": id})
	require.NoError(f.t, err)
	return int(n)
}

func requireRunDeleted(f *fixture, e *flow.Engine, id string) {
	f.t.Helper()
	_, err := e.Describe(f.ctx(), id)
	require.ErrorIs(f.t, err, mongostore.ErrNotFound)
	require.Zero(f.t, countStoredCheckpoints(f, id))
}

// registerStepThenSleep registers a workflow with one step, which then sleeps for its input unless that is zero.
func registerStepThenSleep(e *flow.Engine, steps *stepJournal) *flow.Workflow[time.Duration, int] {
	return flow.Register(e, "w", func(c *flow.Context, d time.Duration) (int, error) {
		if err := steps.do(c, c.RunID()); err != nil || d == 0 {
			return 0, err
		}
		return 0, flow.Sleep(c, "nap", d)
	})
}

func TestRetentionDeletesOnlyRunsThatFinishedLongAgo(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const day = 24 * time.Hour
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := registerStepThenSleep(e, &steps)
		start(f, w, "finished", 0)
		start(f, w, "finished later", 10*day)
		start(f, w, "waiting", 35*day)
		f.clock.RunFor(t, 30*day-time.Minute, e)
		f.drain(e)
		require.Len(t, f.checkpoints(e, "finished"), 1)

		f.clock.Advance(59 * time.Minute)
		f.drain(e)
		require.Len(t, f.checkpoints(e, "finished"), 1, "the cleanup runs once an hour")

		f.clock.Advance(time.Minute)
		f.drain(e)
		requireRunDeleted(f, e, "finished")
		require.Len(t, f.checkpoints(e, "finished later"), 2)
		require.Len(t, f.checkpoints(e, "waiting"), 1)

		f.clock.RunUntilIdle(t, e)
		f.requireStatus(e, "waiting", "DONE")
		require.Len(t, steps.all(), 3)
	})
}

func TestRetentionAppliesWhileTheEngineRuns(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour, PollEvery: 20 * time.Millisecond})
		run := start(f, registerStepThenSleep(e, new(stepJournal)), "r", 0)
		f.run(e)
		result(f, run)

		pollUntil(f, "the checkpoints are deleted", func() bool {
			f.clock.Advance(time.Hour)
			return countStoredCheckpoints(f, "r") == 0
		})
		requireRunDeleted(f, e, "r")
	})
}

func TestNegativeRetentionKeepsRunsForever(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for _, retention := range []time.Duration{-1, 1<<63 - 1} {
			e, id := f.engine(flow.Options{Retention: retention}), retention.String()
			start(f, registerStepThenSleep(e, new(stepJournal)), id, 0)
			f.drain(e)
			f.clock.Advance(10 * 365 * 24 * time.Hour)
			f.drain(e)

			require.Len(t, f.checkpoints(e, id), 1)
		}
	})
}

func TestRetentionKeepsAChildThatHasYetToNotify(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour})
		run := start(f, registerParentOf(e, registerProcedure(e, "child", func(c *flow.Context) error {
			return errors.Join(new(stepJournal).do(c, "work"), awaitBareSignal(c, "never"))
		})), "r", "c")
		f.drain(e)
		require.NoError(t, e.Terminate(t.Context(), "c", "gave up"))

		f.clock.Advance(2 * time.Hour)
		f.drain(e) // cleans up first

		require.Len(t, f.checkpoints(e, "c"), 1)
		require.Equal(t, "gave up", result(f, run).Message)
		f.clock.Advance(time.Hour)
		f.drain(e)
		requireRunDeleted(f, e, "c")
	})
}

func TestRunIsDeletedBeforeItsCheckpoints(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runsLeft []int64
		client := clientWithCommandHook(f, "delete flow_checkpoints", func() {
			n, err := f.client.Database(f.db).Collection("flow_executions").CountDocuments(f.ctx(), bson.M{})
			assert.NoError(t, err) //nolint:testifylint // not in the test's goroutine
			runsLeft = append(runsLeft, n)
		})
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{Retention: time.Hour})
		w := registerStepThenSleep(e, new(stepJournal))
		start(f, w, "deleted", 0)
		start(f, w, "expired", 0)
		f.drain(e)

		require.NoError(t, e.Delete(t.Context(), "deleted"))
		f.clock.Advance(2 * time.Hour)
		f.drain(e)

		require.Equal(t, []int64{1, 0}, runsLeft)
	})
}

func TestRetentionKeepsTheCheckpointsOfAnUnreadableRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour})
		w := registerStepThenSleep(e, new(stepJournal))
		start(f, w, "damaged", 1000*time.Hour)
		start(f, w, "purged by an operator", 0)
		f.drain(e)
		_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(t.Context(), "damaged", bson.M{"$set": bson.M{"data": "{"}})
		require.NoError(t, err)
		purged, err := e.Store().Purge(t.Context(), mongostore.PurgeOptions{FinishedBefore: f.clock.Advance(2 * time.Hour)})
		require.NoError(t, err)
		require.EqualValues(t, 1, purged)

		f.drain(e)

		require.Equal(t, 1, countStoredCheckpoints(f, "damaged"))
		requireRunDeleted(f, e, "purged by an operator")
	})
}

// insertOrphanedCheckpoints stores checkpoints of a generation that began at the given time, and that no run has.
func insertOrphanedCheckpoints(f *fixture, id string, began time.Time, count int) {
	f.t.Helper()
	generation, docs := bson.NewObjectIDFromTimestamp(began), make([]bson.M, count)
	for i := range docs {
		docs[i] = bson.M{
			"_id": bson.D{{Key: "gen", Value: generation}, {Key: "run", Value: id}, {Key: "name", Value: fmt.Sprint("step ", i)}}, "kind": "result",
		}
	}
	_, err := f.client.Database(f.db).Collection("flow_checkpoints").InsertMany(f.ctx(), docs)
	require.NoError(f.t, err)
}

func TestRetentionFindsOrphanedCheckpointsBeyondTheFirstPage(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour})
		start(f, registerStepThenSleep(e, new(stepJournal)), "live", 1000*time.Hour)
		f.drain(e)
		insertOrphanedCheckpoints(f, "live", f.clock.Advance(time.Minute), 1001)
		insertOrphanedCheckpoints(f, "old", f.clock.Advance(time.Minute), 1)
		insertOrphanedCheckpoints(f, "recent", f.clock.Advance(2*time.Hour), 1)

		f.drain(e)

		require.Equal(t, []string{"step live: result"}, f.checkpoints(e, "live"))
		for id, want := range map[string]int{"live": 1, "old": 0, "recent": 1} {
			require.Equal(t, want, countStoredCheckpoints(f, id), id)
		}
	})
}
