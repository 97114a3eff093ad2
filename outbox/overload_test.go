package outbox_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// After a slow commit, only eight transactions may begin every 90 ms. A slow machine can only make that take longer.
func TestTransactionsQueueBeforeTheyBegin(t *testing.T) {
	t.Parallel()
	const callers = 24
	b := newFreshBundle(t)
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	client := b.server.Client(t, mongotest.Through(proxy), options.Client().SetMaxPoolSize(10))
	store := b.newStore(t, client)
	_, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}}) // shows the size of the pool
	require.NoError(t, err)

	proxy.OnRequest(mongotest.Once(mongotest.Delay(250*time.Millisecond), "commitTransaction"))
	release, err := mongox.PoolOf(client).AdmitTransaction(t.Context()) // an idle client would forget the slow commit
	require.NoError(t, err)
	defer release()
	require.NoError(t, store.Transaction(t.Context(), func(ctx context.Context) error {
		_, err := client.Database("absent").Collection("absent").Find(ctx, bson.D{})
		return err
	}))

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
	require.GreaterOrEqual(t, time.Since(start), 180*time.Millisecond)
}
