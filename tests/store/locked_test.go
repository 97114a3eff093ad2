package store_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// lockedTests: an open transaction has written to one execution, and nobody else can. That holds up no
// other execution.
var lockedTests = tests{
	"AnOpenTransactionOnOneExecutionTakesNoLeaseOfAnother": func(t *testing.T, b *bundle) {
		locked := b.create(t, "a-locked", emit("1"))
		b.create(t, "b-free", emit("1"))
		const lease = 4 * time.Second
		begun, causes := make(chan bool, 2), make(chan error, 2)
		h := (&deliveries{}).handlers()
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			begun <- true
			select {
			case <-ctx.Done():
			case <-time.After(lease):
			}
			if e.ExecutionID == "b-free" {
				causes <- context.Cause(ctx)
			}
			return ctx.Err()
		}
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{LeaseFor: lease})
		require.NoError(t, err)
		defer running(t, r)()
		<-begun
		<-begun
		tx := b.begin(t)
		_, err = b.store.Commit(tx, locked, mongostore.Changes{})
		require.NoError(t, err)
		cause := <-causes
		tx.abort(t)
		require.NoError(t, cause)
	},

	"AnOpenTransactionOnOneExecutionHoldsUpNoAckOfAnother": func(t *testing.T, b *bundle) {
		locked := b.create(t, "a-locked", emit("1"))
		b.create(t, "b-free", emit("1"))
		begun, ends := make(chan bool, 2), make(chan bool)
		got := deliveries{fail: func(mongostore.Entry, int) error { begun <- true; <-ends; return nil }}
		r := b.relay(t, &got, mongostore.RelayConfig{})
		defer running(t, r)()
		<-begun
		<-begun
		tx := b.begin(t)
		_, err := b.store.Commit(tx, locked, mongostore.Changes{})
		require.NoError(t, err)
		close(ends)
		acked := func(id string) func() bool { return func() bool { return len(b.inspect(t, id).Outbox) == 0 } }
		free := assert.Eventually(t, acked("b-free"), 5*time.Second, 50*time.Millisecond)
		b.create(t, "c-later", emit("1"))
		later := assert.Eventually(t, acked("c-later"), 5*time.Second, 50*time.Millisecond)
		tx.abort(t)
		require.True(t, free && later)
		require.Eventually(t, acked("a-locked"), 10*time.Second, 50*time.Millisecond)
		require.Len(t, got.list(), 3, "each once")
	},

	"AnOpenTransactionOnOneExecutionHoldsUpNoClaimOfAnother": func(t *testing.T, b *bundle) {
		locked := b.create(t, "a-locked", emit("1"))
		b.create(t, "b-free", emit("1"))
		tx := b.begin(t)
		_, err := b.store.Commit(tx, locked, mongostore.Changes{})
		require.NoError(t, err)
		began := time.Now()
		leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{})
		took := time.Since(began)
		tx.abort(t)
		require.NoError(t, err)
		require.Equal(t, []string{"b-free"}, leasedIDs(leases))
		require.Less(t, took, 5*time.Second)
	},
}
