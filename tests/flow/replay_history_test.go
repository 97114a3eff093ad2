package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// storeCachedHistory makes a step whose result is large enough for the cache.
func storeCachedHistory(c *flow.Context) error {
	_, err := flow.Step(c, "large", func(context.Context) (string, error) { return strings.Repeat("x", 20<<10), nil })
	return err
}

func TestNoResultDependsOnTheCacheOfCheckpoints(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	stepFilter := func(name string) bson.M { return bson.M{"_id.name": "step " + name} }
	for name, test := range map[string]struct {
		change func(f *fixture, first bson.D) error
		want   string
	}{
		"late insert by a former lease holder": {func(f *fixture, id bson.D) error {
			id[2].Value = "step second"
			_, err := f.client.Database(f.db).Collection("flow_checkpoints").InsertOne(f.ctx(), bson.M{
				"_id": id, "kind": "result", "data": `"late"`, "seq": 1, "at": f.clock.Now(),
			})
			return err
		}, "first1 late"},
		"restored backup": {func(f *fixture, _ bson.D) error {
			_, err := f.client.Database(f.db).Collection("flow_checkpoints").DeleteMany(f.ctx(), stepFilter("first"))
			return err
		}, "first2 second3"},
		"step repeated after a restore": {func(f *fixture, _ bson.D) error {
			again := bson.M{"$set": bson.M{"data": `"again"`, "at": f.clock.Now().Add(time.Second)}}
			_, err := f.client.Database(f.db).Collection("flow_checkpoints").UpdateMany(f.ctx(), stepFilter("first"), again)
			return err
		}, "again second2"},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				executions := 0
				step := func(c *flow.Context, name string) string {
					text, _ := flow.Step(c, name, func(context.Context) (string, error) { executions++; return fmt.Sprint(name, executions), nil })
					return text
				}
				e, run := startFunc(f, func(c *flow.Context) (string, error) {
					first, err := step(c, "first"), errors.Join(storeCachedHistory(c), flow.Sleep(c, "nap", time.Minute))
					return first + " " + step(c, "second"), err
				})
				f.drain(e)
				require.Positive(t, internalsOf(e).CachedHistoryBytes())
				var first struct {
					ID bson.D `bson:"_id"`
				}
				require.NoError(t, f.client.Database(f.db).Collection("flow_checkpoints").FindOne(f.ctx(), stepFilter("first")).Decode(&first))
				require.NoError(t, test.change(f, first.ID))

				f.clock.RunUntilIdle(t, e)

				require.Equal(t, test.want, result(f, run))
				require.Equal(t, test.want != "first1 late", executions > 1)
			})
		})
	}
}

func TestCacheOfCheckpointsStaysWithinItsBound(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		const bound = 50 << 10
		e := f.engine(flow.Options{})
		*internalsOf(e).MaxHistoryCacheBytes = bound
		w := registerProcedure(e, "w", inOrder(storeCachedHistory, sleepFor("nap", time.Minute)))
		for i := range 5 {
			start(f, w, fmt.Sprint(i), 0)
		}
		f.drain(e)
		require.InDelta(t, 45<<10, internalsOf(e).CachedHistoryBytes(), 5<<10)

		f.clock.RunUntilIdle(t, e)

		require.Zero(t, internalsOf(e).CachedHistoryBytes(), "finished runs are not cached")
	})
}

func TestQueriesOfAnActivationReadOnlyItsOwnRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{})
		*internalsOf(e).TimeSlice = 100 * time.Millisecond
		work, isWorking, finish := newGate(f)
		child := registerProcedure(e, "child", waitFor("go"))
		run := start(f, registerProcedure(e, "w", inOrder(storeCachedHistory, waitFor("go"), inParallel(
			func(c *flow.Context) error { return new(stepJournal).do(c, "slow", work) },
			func(c *flow.Context) error {
				awaitClosed(f, isWorking)
				_, err := flow.RunChild(c, child, "c", 0)
				finish()
				return err
			},
		))), "r", 0)
		f.drain(e)
		for _, offset := range []time.Duration{-time.Hour, time.Hour} {
			insertOrphanedCheckpoints(f, "r", f.clock.Now().Add(offset), 500)
		}
		rec.Reset()
		f.run(e)
		large := strings.Repeat("x", 600<<10)
		require.NoError(t, e.Signal(f.ctx(), "r", "go", nil, ""))
		awaitPending(f, e, "r", "child c")
		require.NoError(t, e.Signal(f.ctx(), "r", "other", large, ""))
		require.ErrorIs(t, e.Signal(f.ctx(), "r", "other", large, ""), flow.ErrTooManySignals)
		require.NoError(t, e.Signal(f.ctx(), "c", "go", nil, ""))
		result(f, run)

		q := checkpointQueries{f, e, rec}
		for _, query := range []struct {
			target    string
			path      []string
			documents int
		}{
			{"aggregate flow_checkpoints", []string{"pipeline"}, len(f.checkpoints(e, "r"))},
			{"find flow_checkpoints", []string{"filter", "_id", "$in"}, 1},
			{"find flow_checkpoints", []string{"filter", "signal"}, 1},
			{"find flow_executions", []string{"projection", "paused_at"}, 1},
		} {
			q.requireCost(firstCommandWith(t, rec, query.target, query.path...), 1, query.documents)
		}
	})
}

func firstCommandWith(t *testing.T, rec *mongotest.Commands, target string, path ...string) bson.Raw {
	t.Helper()
	for _, command := range commandsTo(rec, target) {
		if command.Lookup(path...).Type != 0 && command.Lookup("filter", "due_at").Type == 0 && command.Lookup("projection", "outbox").Type == 0 {
			return command
		}
	}
	require.FailNow(t, "no such command", "%s with %v", target, path)
	return nil
}
