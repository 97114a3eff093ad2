package faults_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const (
	lagDatabase     = "lagging"
	lagDuration     = 75 * time.Second // two and a half default leases
	lagOrders       = 40               // one a second, so that the workers always find more to claim
	lagOrderTimeout = 10 * time.Second
	lagShipTimeout  = 8 * time.Second // ends before the first periodic commit of an executing run, which would wait for the signal
)

// TestLaggingMajorityChangesNoOutcome stops replication under three workers with default settings. The primary keeps applying writes,
// but acknowledges none. A run that times out meanwhile must not begin its step, and a signal that is sent in time must win.
func TestLaggingMajorityChangesNoOutcome(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 3})
	shop := &lagShop{packing: make(chan struct{}, 1), lagEnded: make(chan struct{})}
	web := shop.newProcess(t, cluster.Client())
	require.NoError(t, web.engine.Setup(t.Context()))
	starters := []*lagProcess{web}
	for range 3 {
		worker := shop.newProcess(t, cluster.Client())
		mongotest.RunInBackground(t, worker.engine.Run)
		starters = append(starters, worker) // a worker's own Start takes the lease with its commit
	}
	for i, p := range starters { // reserves sequence numbers, which needs a majority
		require.NoError(t, p.startOrder(t.Context(), fmt.Sprint("before-", i), 0))
	}
	for i := range starters {
		require.NoError(t, lagResult(t, web.order, fmt.Sprint("before-", i)))
	}
	primary := cluster.Primary()
	secondaries := slices.DeleteFunc(cluster.Nodes(), func(n *mongotest.Node) bool { return n == primary })
	shipments := map[string]bool{"signalled": false, "signalled in a step": true, "not signalled": false}
	for id, packs := range shipments {
		_, err := web.shipment.Start(t.Context(), id, packs)
		require.NoError(t, err)
	}
	mongotest.Receive(t, shop.packing)
	web.awaitSuspended(t, "signalled", "not signalled")

	setReplication(t, secondaries, false)
	lagEnd := time.After(lagDuration)
	var calls sync.WaitGroup
	for _, id := range []string{"signalled", "signalled in a step"} {
		calls.Go(func() { assert.NoError(t, web.engine.Signal(t.Context(), id, "shipped", true, "key")) })
	}
	for i := range lagOrders {
		p := starters[i%len(starters)]
		calls.Go(func() { assert.NoError(t, p.startOrder(t.Context(), fmt.Sprint("order-", i), lagOrderTimeout)) })
		time.Sleep(time.Second) // the rate of the load
	}
	<-lagEnd
	unreplicated := primary.Client().Database(lagDatabase).Collection("flow_executions")
	stored, err := unreplicated.CountDocuments(t.Context(), bson.M{"_id": bson.Regex{Pattern: "^order-"}})
	require.NoError(t, err)
	require.NotZero(t, stored, "no order has reached the primary, so no worker could claim one")
	setReplication(t, secondaries, true)
	close(shop.lagEnded)
	calls.Wait()

	for i := range lagOrders {
		require.ErrorIs(t, lagResult(t, web.order, fmt.Sprint("order-", i)), flow.ErrCancelled, "order %d", i)
	}
	require.ElementsMatch(t, []string{"before-0", "before-1", "before-2", "before-3"}, shop.placedOrders())
	require.NoError(t, lagResult(t, web.shipment, "signalled"))
	require.NoError(t, lagResult(t, web.shipment, "signalled in a step"))
	require.ErrorContains(t, lagResult(t, web.shipment, "not signalled"), flow.ErrTimeout.Error())
	t.Logf("%d of %d orders reached the primary during the lag", stored, lagOrders)
}

// lagShop is the world outside the processes.
type lagShop struct {
	packing, lagEnded chan struct{}

	mu     sync.Mutex
	placed []string
}

func (s *lagShop) placedOrders() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.placed)
}

func (s *lagShop) order(c *flow.Context, id string) (int, error) {
	return 0, flow.Do(c, "place", func(context.Context) error {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.placed = append(s.placed, id)
		return nil
	})
}

// shipment waits for a signal. If packs is set, another branch is in a step until the lag ends, so the run is never suspended.
func (s *lagShop) shipment(c *flow.Context, packs bool) (int, error) {
	return 0, flow.Parallel(c, func(c *flow.Context) error {
		_, err := flow.WaitForSignal[bool](c, "shipped", lagShipTimeout)
		return err
	}, func(c *flow.Context) error {
		if !packs {
			return nil
		}
		return flow.Do(c, "pack", s.pack)
	})
}

func (s *lagShop) pack(ctx context.Context) error {
	select {
	case s.packing <- struct{}{}:
	default:
	}
	select {
	case <-s.lagEnded:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

type lagProcess struct {
	engine   *flow.Engine
	order    *flow.Workflow[string, int]
	shipment *flow.Workflow[bool, int]
}

func (s *lagShop) newProcess(t *testing.T, client *mongo.Client) *lagProcess {
	store, err := mongostore.New(client, mongostore.Config{Database: lagDatabase})
	require.NoError(t, err)
	engine, err := flow.New(store, flow.Options{})
	require.NoError(t, err)
	return &lagProcess{engine, flow.Register(engine, "order", s.order), flow.Register(engine, "shipment", s.shipment)}
}

// startOrder waits out the lag, so that the timeout counts from the first call of Start.
func (p *lagProcess) startOrder(ctx context.Context, id string, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, lagDuration+mongotest.Timeout)
	defer cancel()
	_, err := p.order.Start(ctx, id, id, flow.StartOptions{Timeout: timeout})
	return err
}

func (p *lagProcess) awaitSuspended(t *testing.T, ids ...string) {
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		for _, id := range ids {
			d, err := p.engine.Describe(t.Context(), id)
			require.NoError(c, err)
			require.Equal(c, "WAITING", d.Summary.Status)
		}
	}, mongotest.Timeout, 10*time.Millisecond)
}

func lagResult[In any](t *testing.T, w *flow.Workflow[In, int], id string) error {
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	_, err := w.Handle(id).Result(ctx)
	return err
}
