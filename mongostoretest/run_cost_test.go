package mongostoretest_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// retryFor lets a step fail for d after its first attempt. It returns the number of retries, and of the commands that they took.
func retryFor(tb testing.TB, d time.Duration, opts flow.StepOptions) (retries, commands int) {
	tb.Helper()
	var clock mongostoretest.Clock
	var attempts atomic.Int64
	var rec mongotest.Commands
	server := mongotest.ReplicaSet(tb)
	_, db := server.Database(tb)
	store := storetest.New(tb, server.Client(tb, options.Client().SetMonitor(rec.Monitor())), mongostore.Config{Database: db, Clock: &clock})
	engine := storetest.NewEngine(tb, store, flow.Options{})
	_, err := flow.Register(engine, "job", func(c *flow.Context, _ int) (int, error) {
		return 0, flow.Do(c, "charge", func(context.Context) error { attempts.Add(1); return errors.New("no route") }, opts)
	}).Start(tb.Context(), "run-1", 0)
	require.NoError(tb, err)
	clock.RunFor(tb, 0, engine)
	rec.Reset()
	clock.RunFor(tb, d, engine)
	return int(attempts.Load()) - 1, len(rec.Commands())
}

func TestRunForMakesEveryRetryWithFewCommands(t *testing.T) {
	t.Parallel()
	retries, commands := retryFor(t, 20*time.Minute, flow.StepOptions{Backoff: func(int) time.Duration { return time.Minute }})
	require.Equal(t, 20, retries)
	require.LessOrEqual(t, commands, 14*retries)
}

func BenchmarkRunForStepThatFailsForADay(b *testing.B) {
	for b.Loop() {
		retries, commands := retryFor(b, 24*time.Hour, flow.StepOptions{})
		b.ReportMetric(float64(retries), "retries")
		b.ReportMetric(float64(commands), "commands")
	}
}
