package flow_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// engineWithSmallPool returns an engine that has ten connections, all through the proxy.
func engineWithSmallPool(t *testing.T, opts flow.Options) (*fixture, *flow.Engine, *mongotest.Proxy) {
	f := newFixture(t, mongotest.ReplicaSet(t))
	proxy := mongotest.NewProxy(t, f.server.Addr(t))
	client := f.server.Client(t, mongotest.Through(proxy), options.Client().SetMaxPoolSize(10))
	return f, f.engineOn(client, mongostore.Config{}, opts), proxy
}

func TestSlowInsertsOfManyBranchesStayBatched(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for slow inserts")
	const branches = 5000
	f, e, proxy := engineWithSmallPool(t, flow.Options{})
	var calls atomic.Int64
	var started sync.WaitGroup // a slow machine must not spread the results over more batches
	started.Add(branches)
	start(f, registerProcedure(e, "w", func(c *flow.Context) error {
		return flow.ForEach(c, make([]int, branches), branches, func(c *flow.Context, i, _ int) error {
			return flow.Do(c, fmt.Sprint("step-", i), func(context.Context) error {
				if calls.Add(1) <= branches {
					started.Done()
				}
				started.Wait()
				return nil
			})
		})
	}), "r", 0)
	proxy.OnRequest(mongotest.Always(mongotest.Delay(150*time.Millisecond), "insert"))

	f.drain(e)

	t.Logf("%d inserts", proxy.Requests().Delayed)
	require.EqualValues(t, branches, calls.Load())
	require.Less(t, proxy.Requests().Delayed, branches/10)
	f.requireStatus(e, "r", "DONE")
}

// The proxy holds the commits of the branches' transactions until it sees a renewal of the lease.
func TestRenewalDoesNotQueueBehindTransactions(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a renewal")
	const branches = 30
	f, e, proxy := engineWithSmallPool(t, flow.Options{LeaseFor: 12 * time.Second})
	var activations atomic.Int64
	start(f, registerProcedure(e, "w", func(c *flow.Context) error {
		activations.Add(1)
		return flow.ForEach(c, make([]int, branches), branches, func(c *flow.Context, i, _ int) error {
			_, err := flow.Transaction(c, fmt.Sprint("step-", i), func(context.Context) (int, error) { return i, nil })
			return err
		})
	}), "r", 0)
	renewed := make(chan struct{})
	release := sync.OnceFunc(func() { close(renewed) })
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "commitTransaction" {
			return mongotest.Hold(renewed)
		}
		if m.Command == "update" && proxy.Seen("commitTransaction") >= 8 {
			release()
		}
		return mongotest.Pass
	})

	f.drain(e)

	require.EqualValues(t, 1, activations.Load())
	f.requireStatus(e, "r", "DONE")
}

func TestSlowTransactionsDoNotStopOtherBranches(t *testing.T) {
	t.Parallel()
	const branches = 12
	f, e, _ := engineWithSmallPool(t, flow.Options{})
	var begun atomic.Int64
	allBegun := make(chan struct{})
	start(f, registerProcedure(e, "w", func(c *flow.Context) error {
		return flow.ForEach(c, make([]int, branches), branches, func(c *flow.Context, i, _ int) error {
			_, err := flow.Transaction(c, fmt.Sprint("step-", i), func(context.Context) (int, error) {
				if begun.Add(1) == branches {
					close(allBegun)
				}
				select {
				case <-allBegun:
				case <-time.After(mongotest.Timeout):
					t.Error("a branch has not begun")
				}
				return i, nil
			})
			return err
		})
	}), "r", 0)

	f.drain(e)

	f.requireStatus(e, "r", "DONE")
}
