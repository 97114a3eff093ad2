package mongostoretest_test

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// recorder is a testing.TB that records failures instead of failing the test.
type recorder struct {
	testing.TB
	mu     sync.Mutex
	output string
}

func (r *recorder) Errorf(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.output += fmt.Sprintf(format, args...) + "\n"
}

func (r *recorder) Fatalf(format string, args ...any) {
	r.Errorf(format, args...)
	runtime.Goexit()
}

// failureOutput runs test and returns its failure messages, or "" if it passes.
func failureOutput(t *testing.T, test func(tb testing.TB)) string {
	t.Helper()
	r := &recorder{TB: t}
	var ended sync.WaitGroup
	ended.Go(func() { test(r) })
	ended.Wait()
	return r.output
}

// Order is the workflow of these tests. It emits a charge to an account, and becomes late after two days.
type Order struct {
	mongostore.Header
	Cents int `json:"cents"`
}

type Account struct {
	mongostore.Header
	Balance int `json:"balance"`
}

type Charge struct {
	Cents int `json:"cents"`
}

func newStore(t *testing.T, clock *mongostoretest.Clock) *mongostore.Store {
	t.Helper()
	client, database := mongostoretest.Database(t)
	return storetest.New(t, client, mongostore.Config{Database: database, Clock: clock})
}

func newRelay(t *testing.T, store *mongostore.Store, h mongostore.Handlers) *mongostore.Relay {
	t.Helper()
	relay, err := store.NewRelay(h, mongostore.RelayConfig{})
	require.NoError(t, err)
	return relay
}

func placeOrder(t *testing.T, store *mongostore.Store, clock *mongostoretest.Clock) {
	t.Helper()
	order := &Order{Header: mongostore.Header{ID: "order-1", Status: "PAYING"}, Cents: 4200}
	_, err := store.Commit(t.Context(), order, mongostore.Changes{
		Emits:  []mongostore.Emit{{TargetID: "account-1", Event: Charge{Cents: 4200}}},
		Timers: []mongostore.TimerOp{{Path: "Pay.Late", FireAt: clock.Now().Add(48 * time.Hour)}},
	})
	require.NoError(t, err)
}

// newIdempotentHandlers returns the correct handlers, which tests override to inject bugs.
func newIdempotentHandlers(store *mongostore.Store) mongostore.Handlers {
	return mongostore.Handlers{
		Outbox: func(ctx context.Context, e mongostore.OutboxEntry) error {
			return applyCharge(ctx, store, e, mongostore.UpdateOptions{Create: true, EventID: e.EntryID()})
		},
		Spawn: func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer: func(ctx context.Context, t mongostore.Timer) error {
			var order Order
			_, err := store.Update(ctx, t.ExecutionID, &order, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
				if order.Status == "PAYING" {
					order.Status = "LATE"
				}
				ch.Acks = []mongostore.Entry{t}
				return nil
			})
			return err
		},
	}
}

func applyCharge(ctx context.Context, store *mongostore.Store, e mongostore.OutboxEntry, opts mongostore.UpdateOptions) error {
	var c Charge
	if err := e.Decode(&c); err != nil {
		return mongostore.Permanent(err)
	}
	var account Account
	_, err := store.Update(ctx, e.TargetID, &account, opts, func(*mongostore.Changes) error {
		account.Balance -= c.Cents
		return nil
	})
	return err
}
