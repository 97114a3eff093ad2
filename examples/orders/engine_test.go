package main

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
)

// The customer pays immediately, after a reminder, or never. Every entry is delivered twice, as when a worker
// is killed before its ack.
func TestOrdersRunToCompletion(t *testing.T) {
	t.Parallel()
	const (
		order   = "order:1"
		account = "account:01"
	)
	remind := Event{Name: "remind", Order: order, From: order}
	void := Event{Name: "void", Order: order, From: order}
	paid := []any{Event{Name: postingPayment, Order: order, From: account, Amount: 250}, Event{Name: "paid", Order: order, From: account}}
	for payer, want := range map[string]struct {
		status        string
		asks, answers []any
	}{
		payerPrompt:    {statusDone, nil, paid},
		payerForgetful: {statusDone, []any{remind}, paid},
		payerGone:      {statusCancelled, []any{remind, void}, nil},
	} {
		t.Run(payer, func(t *testing.T) {
			t.Parallel()
			client, database := mongostoretest.Database(t)
			var clock mongostoretest.Clock
			store, err := mongostore.New(client, mongostore.Config{Database: database, Clock: &clock})
			require.NoError(t, err)
			engine := newEngine(store, "test")
			engine.Now = clock.Now
			handlers := newHandlers(engine, newLedger(client.Database(database)))
			relay, err := store.NewRelay(mongostoretest.Twice(t, store, handlers, "ledger.attempts"), mongostore.RelayConfig{})
			require.NoError(t, err)

			charge := Event{Name: "charge", Order: order, From: order, Amount: 250, Payer: payer}
			_, err = engine.Start(t.Context(), account, "open", Event{Name: "open", Amount: openingBalance})
			require.NoError(t, err)
			_, err = engine.Start(t.Context(), order, "start", Event{Name: "start", Plan: newTestPlan(payer)})
			require.NoError(t, err)
			clock.RunUntilIdle(t, relay)
			mongostoretest.RequireStatus(t, store, order, want.status)
			mongostoretest.RequireEmitted(t, store, order, append([]any{charge}, want.asks...)...)
			mongostoretest.RequireEmitted(t, store, account, want.answers...)
			mongostoretest.RequireNothingPending(t, relay)
		})
	}
}

// An account is charged, reminded and refunded. Under every fault, each step and its emitted events must
// happen exactly once.
func TestEngineToleratesFaults(t *testing.T) {
	t.Parallel()
	mongostoretest.TestEngine(t, func(t testing.TB, client *mongo.Client, database string) mongostoretest.Engine {
		store, err := mongostore.New(client, mongostore.Config{Database: database})
		require.NoError(t, err)
		engine := newEngine(store, "worker")
		return mongostoretest.Engine{
			Start: func(ctx context.Context) error {
				_, err := engine.Start(ctx, "account:01", "open", Event{Name: "open", Amount: 1000})
				return err
			},
			Signals: []string{"charge", "remind", "void"},
			Signal: func(ctx context.Context, name string) error {
				_, err := engine.Deliver(ctx, "account:01", name, Event{Name: name, Order: "order:1", Amount: 250, Payer: payerForgetful})
				return err
			},
			Read: func(ctx context.Context) (any, error) { return mongostoretest.State(ctx, store, "account:01") },
		}
	})
}
