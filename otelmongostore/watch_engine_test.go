package otelmongostore_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.opentelemetry.io/otel/attribute"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
)

// newTroubledEngine returns an engine of the queue "agents" with a stopped schedule, two blocked runs, two that have been failing
// for an hour, of which one is due for its next attempt, and one that has just begun to retry.
func newTroubledEngine(t *testing.T, f *fixture) *flow.Engine {
	t.Helper()
	clock := mongostoretest.NewClock(time.Now().Add(-time.Hour))
	store, err := mongostore.New(f.client, mongostore.Config{Database: f.database, Clock: clock})
	require.NoError(t, err)
	e, err := flow.New(store, flow.Options{Queue: "agents"})
	require.NoError(t, err)
	w := flow.Register(e, "w", func(c *flow.Context, hasBug bool) (int, error) {
		if hasBug {
			panic("bug")
		}
		return 0, flow.Do(c, "ask", func(context.Context) error { return mongostore.RetryAfter(24*time.Hour, errors.New("503")) })
	})
	w.Schedule("daily", func(last time.Time) time.Time { return last.Add(24 * time.Hour) }, func(time.Time) bool { return false })
	execute := func(hasBug bool, ids ...string) {
		for _, id := range ids {
			_, err := w.Start(t.Context(), id, hasBug)
			require.NoError(t, err)
		}
		_, err := e.Drain(t.Context())
		require.NoError(t, err)
	}
	execute(true, "bug-1", "bug-2")
	execute(false, "old", "attempting")
	require.NoError(t, e.Terminate(t.Context(), "schedule daily", "by mistake"))
	clock.Advance(time.Hour)
	execute(false, "recent")
	require.NoError(t, e.Resume(t.Context(), "attempting"))
	return e
}

func TestWatchEngine(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	troubled := newTroubledEngine(t, f)
	idle, err := flow.New(f.store, flow.Options{})
	require.NoError(t, err)
	f.Attributes = []attribute.KeyValue{attribute.String("region", "eu")}
	_, err = f.Watch(f.store)
	require.NoError(t, err)
	_, err = f.WatchEngine(idle)
	require.NoError(t, err)
	gauges, err := f.WatchEngine(troubled)
	require.NoError(t, err)

	type series = map[attribute.Set]float64
	store := attributeSet("mongostore.store", "executions", "region", "eu")
	unnamed := attributeSet("mongostore.store", "flow", "mongostore.flow.queue", "", "region", "eu")
	agents := attributeSet("mongostore.store", "flow", "mongostore.flow.queue", "agents", "region", "eu")
	metrics := f.collectMetrics(t)
	for name, want := range map[string]float64{"retrying": 5, "failing": 4, "blocked": 2, "stopped_schedules": 1, "unreadable": 0} {
		require.Equal(t, series{agents: want, unnamed: 0}, metrics["mongostore.flow."+name], name)
	}
	ages := metrics["mongostore.flow.oldest_failure.age"]
	require.Greater(t, ages[agents], 3599.0)
	require.Equal(t, series{agents: ages[agents], unnamed: 0}, ages)
	require.Equal(t, series{agents: 1, unnamed: 0, store: 0}, metrics["mongostore.due"])

	require.NoError(t, gauges.Unregister())
	require.Equal(t, series{unnamed: 0}, f.collectMetrics(t)["mongostore.flow.failing"])
}

func TestUnreadableQueueIsNotReportedAsHealthy(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	client, err := connect(t.Context(), f.uri(t))
	require.NoError(t, err)
	store, err := mongostore.New(client, mongostore.Config{Database: f.database})
	require.NoError(t, err)
	e, err := flow.New(store, flow.Options{Queue: "agents"})
	require.NoError(t, err)
	_, err = f.WatchEngine(e)
	require.NoError(t, err)
	agents := attributeSet("mongostore.store", "flow", "mongostore.flow.queue", "agents")
	require.Equal(t, map[attribute.Set]float64{agents: 0}, f.collectMetrics(t)["mongostore.flow.failing"])

	require.NoError(t, client.Disconnect(t.Context()))
	metrics := f.collectMetrics(t)
	for metrics["mongostore.flow.unreadable"][agents] == 0 { // until the cached result expires
		require.Contains(t, metrics, "mongostore.flow.failing")
		time.Sleep(10 * time.Millisecond)
		metrics = f.collectMetrics(t)
	}
	require.Equal(t, map[string]map[attribute.Set]float64{"mongostore.flow.unreadable": {agents: 1}}, metrics)
}

// flow/engine_explain_test.go explains the queries with 100,000 runs.
func TestWatchEngineReadsNoSleepingRun(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	e, err := flow.New(f.store, flow.Options{})
	require.NoError(t, err)
	w := flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) { return 0, flow.Sleep(c, "pause", time.Hour) })
	const sleepers = 20
	for i := range sleepers {
		w.Schedule(fmt.Sprint(i), func(last time.Time) time.Time { return last.Add(time.Hour) }, func(time.Time) int { return 0 })
		_, err := w.Start(t.Context(), fmt.Sprint(i), 0)
		require.NoError(t, err)
	}
	_, err = e.Drain(t.Context())
	require.NoError(t, err)
	_, err = f.WatchEngine(e)
	require.NoError(t, err)

	db := f.client.Database(f.database)
	require.NoError(t, db.RunCommand(t.Context(), bson.M{"profile": 2}).Err())
	require.Contains(t, f.collectMetrics(t), "mongostore.due")
	require.NoError(t, db.RunCommand(t.Context(), bson.M{"profile": 0}).Err())
	cursor, err := db.Collection("system.profile").Find(t.Context(), bson.M{"ns": f.database + ".flow_executions"})
	require.NoError(t, err)
	var queries []struct {
		Documents int `bson:"docsExamined"`
	}
	require.NoError(t, cursor.All(t.Context(), &queries))
	require.NotEmpty(t, queries)
	for _, query := range queries {
		require.Zero(t, query.Documents)
	}
}
