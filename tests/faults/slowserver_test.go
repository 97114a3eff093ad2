package faults_test

import (
	"context"
	"encoding/json"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestLimitLeaseForLetsALimitWorkWhileWritesAreSlow(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	proxy := mongotest.NewProxy(t, cluster.Node(0).Addr())
	log := slog.New(slog.NewTextHandler(t.Output(), nil))
	store, err := mongostore.New(cluster.Client(mongotest.Through(proxy)), mongostore.Config{Database: "slow", Logger: log})
	require.NoError(t, err)
	limits := map[string]flow.Limit{"l": {Total: flow.Quota{Concurrency: 1}}}
	e, err := flow.New(store, flow.Options{Strict: true, Limits: limits, LimitLeaseFor: 30 * time.Second})
	require.NoError(t, err)
	admitted := make(chan struct{}, 10)
	w := flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
		return 0, flow.Do(c, "step", func(context.Context) error { admitted <- struct{}{}; return nil })
	})
	require.NoError(t, e.Setup(t.Context()))
	_, err = e.Drain(t.Context()) // stores the quotas
	require.NoError(t, err)
	_, err = w.Start(t.Context(), "run", 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "l"}})
	require.NoError(t, err)

	proxy.OnReply(mongotest.Always(mongotest.Delay(3*time.Second), "insert", "update", "findAndModify"))
	defer proxy.OnReply(nil)
	mongotest.RunInBackground(t, e.Run)

	mongotest.Receive(t, admitted)
}

// A renewal between a transaction's first read and its write of the execution causes a write conflict, so renewals must leave gaps.
func TestRenewalsLetAHandlerCommitASlowTransaction(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	client := mongotest.Start(t, mongotest.Options{ReplicaSet: true}).Client()
	cfg := mongostore.Config{Database: "slow", RelayKinds: mongostore.KindOutbox}
	store, err := mongostore.New(client, cfg)
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	transactions, err := outbox.New(client, outbox.Config{Database: "slow"})
	require.NoError(t, err)
	type order struct{ mongostore.Header }
	changes := mongostore.Changes{Emits: []mongostore.Emit{{Event: json.RawMessage(`1`)}}}
	_, err = store.Commit(t.Context(), &order{mongostore.Header{ID: "x"}}, changes)
	require.NoError(t, err)
	handle := func(ctx context.Context, _ mongostore.OutboxEntry) error {
		return transactions.Transaction(ctx, func(ctx context.Context) error {
			var o order
			if err := store.Load(ctx, "x", &o); err != nil {
				return err
			}
			time.Sleep(4 * time.Second)
			_, err := store.Commit(ctx, &o, mongostore.Changes{})
			return err
		})
	}
	relay, err := store.NewRelay(mongostore.Handlers{Outbox: handle}, mongostore.RelayConfig{})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()

	delivered, err := relay.Drain(ctx)

	require.NoError(t, err)
	require.Equal(t, 1, delivered)
}
