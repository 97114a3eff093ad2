package otelmongostore_test

import (
	"context"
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

const oddLimit = "a \"b\"\n量"

// newLimitedEngine returns an engine whose limit "model" has two holders, and three runs that have waited for an hour.
func newLimitedEngine(t *testing.T, f *fixture) *flow.Engine {
	t.Helper()
	store, err := mongostore.New(f.client, mongostore.Config{Database: f.database, Clock: mongostoretest.NewClock(time.Now().Add(-time.Hour))})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
	e, err := flow.New(store, flow.Options{Limits: map[string]flow.Limit{
		"model": {Total: flow.Quota{Concurrency: 2, Rate: 600, Per: time.Minute}}, oddLimit: {PerKey: flow.Quota{Concurrency: 1}},
	}})
	require.NoError(t, err)
	require.NoError(t, e.Setup(t.Context()))
	w := flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "go", 0) })
	for i := range 5 {
		_, err := w.Start(t.Context(), fmt.Sprint(i), 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "model", Key: fmt.Sprint("tenant ", i)}})
		require.NoError(t, err)
	}
	_, err = e.Drain(t.Context())
	require.NoError(t, err)
	return e
}

func TestWatchLimits(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	e := newLimitedEngine(t, f)
	f.Attributes = []attribute.KeyValue{attribute.String("queue", "q")}
	model, odd := attributeSet("mongostore.flow.limit", "model", "queue", "q"), attributeSet("mongostore.flow.limit", oddLimit, "queue", "q")
	type series = map[attribute.Set]float64
	collect := func() map[string]series { // each registration has its own cache
		gauges, err := f.WatchLimits(e)
		require.NoError(t, err)
		defer func() { require.NoError(t, gauges.Unregister()) }()
		return f.collectMetrics(t)
	}

	metrics := collect()
	for name, want := range map[string]series{
		"holders": {model: 2, odd: 0}, "waiting": {model: 3, odd: 0}, "starts": {model: 2}, "concurrency": {model: 2}, "rate": {model: 600},
	} {
		require.Equal(t, want, metrics["mongostore.flow.limit."+name], name)
	}
	ages := metrics["mongostore.flow.limit.oldest_wait.age"]
	require.Greater(t, ages[model], 3599.0)
	require.Equal(t, series{model: ages[model], odd: 0}, ages)
	require.Empty(t, f.collectMetrics(t), "the gauges are unregistered")

	require.NoError(t, e.SetQuota(t.Context(), "model", "", &flow.Quota{Concurrency: -1}))
	metrics = collect()
	require.Equal(t, series{model: 0}, metrics["mongostore.flow.limit.concurrency"])
	require.Empty(t, metrics["mongostore.flow.limit.rate"], "the override replaces the whole quota")

	limits := f.client.Database(f.database).Collection("flow__limits_executions")
	_, err := limits.UpdateByID(t.Context(), "model", bson.M{"$set": bson.M{"data": "{"}})
	require.NoError(t, err)
	require.Equal(t, series{odd: 0}, collect()["mongostore.flow.limit.holders"], "a damaged limit hides only itself")
}

func TestLimitStatsErrorDoesNotBlockOtherMetrics(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	client, err := connect(t.Context(), f.uri(t))
	require.NoError(t, err)
	store, err := mongostore.New(client, mongostore.Config{Database: f.database})
	require.NoError(t, err)
	e, err := flow.New(store, flow.Options{})
	require.NoError(t, err)
	_, err = f.WatchLimits(e)
	require.NoError(t, err)
	_, err = f.Watch(f.store)
	require.NoError(t, err)
	require.NoError(t, client.Disconnect(t.Context()))
	metrics := f.collectMetrics(t)
	require.NotContains(t, metrics, "mongostore.flow.limit.holders")
	require.Contains(t, metrics, "mongostore.due")
}

func TestWatchLimitsSeparatesQueues(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	idle, err := flow.New(f.store, flow.Options{Queue: "idle", Limits: map[string]flow.Limit{"model": {Total: flow.Quota{Concurrency: 1}}}})
	require.NoError(t, err)
	require.NoError(t, idle.Setup(t.Context()))
	_, err = idle.Drain(t.Context())
	require.NoError(t, err)
	for _, e := range []*flow.Engine{newLimitedEngine(t, f), idle} {
		_, err = f.WatchLimits(e)
		require.NoError(t, err)
	}
	waiting := f.collectMetrics(t)["mongostore.flow.limit.waiting"]
	require.Equal(t, 3.0, waiting[attributeSet("mongostore.flow.limit", "model")])
	require.Contains(t, waiting, attributeSet("mongostore.flow.limit", "model", "mongostore.flow.queue", "idle"))
}
