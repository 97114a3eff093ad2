package outbox_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// Eight transactions may begin every 500 ms, so slow callbacks delay the others but never stop them. A slow machine
// can only make that take longer.
func TestTransactionsQueueBeforeTheyBegin(t *testing.T) {
	t.Parallel()
	const callers = 24
	if mongotest.WantsSharded() {
		t.Skip("behind a router, only the cursor for notifications shows the size of the pool")
	}
	b := newFreshBundle(t)
	store := b.newStore(t, b.server.Client(t, options.Client().SetMaxPoolSize(10)))
	_, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}}) // shows the size of the pool
	require.NoError(t, err)

	var begun atomic.Int64
	var calls sync.WaitGroup
	allBegun, start := make(chan struct{}), time.Now()
	for range callers {
		calls.Go(func() {
			assert.NoError(t, store.Transaction(t.Context(), func(context.Context) error {
				if begun.Add(1) == callers {
					close(allBegun)
				}
				<-allBegun
				return nil
			}))
		})
	}
	calls.Wait()
	require.GreaterOrEqual(t, time.Since(start), time.Second)
}
