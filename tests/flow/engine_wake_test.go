package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// restOfSlowTransaction outlasts the polls that follow any activity. The workers below poll again only after an hour.
const restOfSlowTransaction = 3 * time.Second

func TestSlowTransactionWakesEnginesAfterItsCommit(t *testing.T) {
	mongotest.SkipIfShort(t, "sleeps in a transaction")
	for name, ticket := range map[string]flow.Ticket{"without a limit": {}, "with a limit": {Limit: "l"}} {
		for process, isSeparate := range map[string]bool{"in the worker": false, "in another process": true} {
			t.Run(name+" "+process, func(t *testing.T) {
				withTransactions(t, func(t *testing.T, f *fixture) {
					startInSlowTransaction(newLimitsFixture(t, f.server), ticket, isSeparate)
				})
			})
		}
	}
}

func startInSlowTransaction(f *fixture, ticket flow.Ticket, isSeparate bool) {
	opts := concurrencyOf(1)
	opts.PollEvery = time.Hour
	deploy := func() (*flow.Engine, *flow.Workflow[int, int]) {
		e := f.engineOn(f.client, mongostore.Config{}, opts)
		require.NoError(f.t, e.Setup(f.ctx()))
		return e, flow.Register(e, "w", func(_ *flow.Context, n int) (int, error) { return n, nil })
	}
	worker, w := deploy()
	if isSeparate {
		_, w = deploy()
	}
	f.run(worker)
	transactions, err := outbox.New(f.client, outbox.Config{Database: f.db})
	require.NoError(f.t, err)

	require.NoError(f.t, transactions.Transaction(f.ctx(), func(ctx context.Context) error {
		_, err := w.Start(ctx, "run", 7, flow.StartOptions{Ticket: ticket})
		time.Sleep(restOfSlowTransaction)
		return err
	}))

	require.Equal(f.t, 7, result(f, w.Handle("run")))
}
