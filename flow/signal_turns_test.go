package flow_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func registerCollector(e *flow.Engine, n int) *flow.Workflow[int, []string] {
	return flow.Register(e, "collect", func(c *flow.Context, _ int) ([]string, error) { return collectSignals(c, n) })
}

func TestConcurrentSendersToOneRunDoNotConflict(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const senders = 8
		each := mongotest.Scale(t, 25, 3)
		e, rec := engineWithRecorder(f, flow.Options{})
		start(f, registerCollector(e, senders*each), "run", 0)

		rec.Reset()
		mongotest.Concurrently(senders, func(sender int) {
			for i := range each {
				item := fmt.Sprint(sender, "-", i)
				f.expectNoError(e.Signal(f.ctx(), "run", "item", item, item))
			}
		})

		t.Logf("%.1f commands per signal", float64(len(rec.Commands()))/float64(senders*each))
		require.Len(t, commandsTo(rec, "update flow_executions"), senders*each)
		require.Len(t, rec.Commands(), 2*senders*each, "one load and one commit for each signal")
	})
}

func TestSignalBehindAStalledSenderEndsWithItsContextAndStoresNothing(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		hang, isHanging, wake := newGate(f)
		defer wake()
		client := clientWithCommandHook(f, "update flow_executions", hang)
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		run := start(f, registerCollector(e, 2), "run", 0)
		stalled := make(chan error, 1)
		go func() { stalled <- e.Signal(f.ctx(), "run", "item", "stalled", "") }()
		f.awaitClosed(isHanging)

		ctx, cancel := context.WithTimeout(f.ctx(), 20*time.Millisecond)
		defer cancel()
		err := e.Signal(ctx, "run", "item", "given up", "key")
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
		require.ErrorIs(t, e.Signal(f.ctx(), "run", "", nil, ""), mongostore.ErrInvalid)

		wake()
		require.NoError(t, mongotest.Receive(t, stalled))
		require.NoError(t, e.Signal(f.ctx(), "run", "item", "repeated", "key"))
		f.drain(e)
		require.Equal(t, []string{"stalled", "repeated"}, result(f, run))
	})
}

func TestSignalInATransactionOvertakesAStalledSender(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant")
	withTransactions(t, func(t *testing.T, f *fixture) {
		hang, isHanging, wake := newGate(f)
		defer wake()
		f.client = clientWithCommandHook(f, "update flow_executions", hang)
		e := f.engine(flow.Options{})
		run := start(f, registerCollector(e, 2), "run", 0)
		stalled := make(chan error, 1)
		go func() { stalled <- e.Signal(f.ctx(), "run", "item", "stalled", "") }()
		f.awaitClosed(isHanging)

		require.NoError(t, inUserTransaction(f, func(ctx context.Context) error { return e.Signal(ctx, "run", "item", "in transaction", "") }))

		wake()
		require.NoError(t, mongotest.Receive(t, stalled))
		f.drain(e)
		require.Equal(t, []string{"in transaction", "stalled"}, result(f, run))
	})
}
