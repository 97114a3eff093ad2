package flow_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// maxExaminedPerRedo covers two reads of a run and of its five checkpoints, and four documents for the writes.
const maxExaminedPerRedo = 2*(1+5) + 4

func TestRedoCostIsProportionalToTheRuns(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	redoMany(t, 50)
}

// BenchmarkRedo takes -benchtime 1x, because each iteration stages its own runs.
func BenchmarkRedo(b *testing.B) {
	for _, runs := range []int{1000, 10_000} {
		b.Run(fmt.Sprint(runs), func(b *testing.B) {
			for b.Loop() {
				elapsed, examined := redoMany(b, runs)
				b.ReportMetric(0, "ns/op") // it would include the staging
				b.ReportMetric(elapsed.Seconds(), "s/all")
				b.ReportMetric(float64(examined), "docs/all")
			}
		})
	}
}

// redoMany redoes refunded runs one after the other, while no engine is running. It has a server of its own, whose counters it reads.
func redoMany(tb testing.TB, runs int) (elapsed time.Duration, examined int64) {
	ctx := tb.Context()
	const db = "redo"
	client := mongotest.Start(tb, mongotest.Options{ReplicaSet: true}).Client()
	store, err := mongostore.New(client, mongostore.Config{Database: db, OpTimeout: mongotest.Timeout, Logger: slog.New(slog.DiscardHandler)})
	require.NoError(tb, err)
	defer func() { require.NoError(tb, store.Close(ctx)) }()
	e, err := flow.New(store, flow.Options{})
	require.NoError(tb, err)
	stageRefundedOrders(tb, e, runs)
	countExamined := func() int64 {
		status, err := client.Database("admin").RunCommand(ctx, bson.M{"serverStatus": 1}).Raw()
		require.NoError(tb, err)
		return status.Lookup("metrics", "queryExecutor", "scannedObjects").AsInt64()
	}

	before := countExamined()
	began := time.Now()
	for i := range runs {
		require.NoError(tb, e.Redo(ctx, fmt.Sprint(i)))
	}
	elapsed = time.Since(began)
	examined = countExamined() - before

	require.LessOrEqual(tb, examined, int64(runs*maxExaminedPerRedo+runs/1000+1)) // each 1,000 sequence numbers need one reservation
	due, err := client.Database(db).Collection("flow_executions").CountDocuments(ctx, bson.M{"status": "RUNNING"})
	require.NoError(tb, err)
	require.EqualValues(tb, runs, due)
	return elapsed, examined
}

// stageRefundedOrders fails runs that have a step, a signal and an undone action.
func stageRefundedOrders(tb testing.TB, e *flow.Engine, runs int) {
	charge := flow.RegisterAction(e, "charge",
		func(context.Context, int) (int, error) { return 0, nil }, func(context.Context, int, int) error { return nil })
	w := registerProcedure(e, "order", inOrder(new(stepJournal).step("email"), waitFor("paid"), func(c *flow.Context) error {
		_, err := charge.Do(c, "charge", 0)
		return err
	}, rejectOrder))
	require.NoError(tb, e.Setup(tb.Context()))
	const starters = 25
	errs := make([]error, runs)
	mongotest.Concurrently(starters, func(first int) {
		for i := first; i < runs; i += starters {
			_, errs[i] = w.SignalWithStart(tb.Context(), fmt.Sprint(i), 0, "paid", 0, "")
		}
	})
	require.NoError(tb, errors.Join(errs...))
	_, err := e.Drain(tb.Context())
	require.NoError(tb, err)
}
