package faults_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

type natOrder struct{ mongostore.Header }

// natCase has stores with default settings behind a NAT, and the execution "o".
type natCase struct {
	nat    *mongotest.NAT
	client *mongo.Client
	store  *mongostore.Store
	events *outbox.Store
	order  natOrder
	closed atomic.Int64 // connections that the driver has closed
}

func newNATCase(t *testing.T, uri, database string, addrs ...string) *natCase {
	c := &natCase{nat: mongotest.NewNAT(t, addrs...), order: natOrder{mongostore.Header{ID: "o"}}}
	countClosed := &event.PoolMonitor{Event: func(e *event.PoolEvent) {
		if e.Type == event.ConnectionClosed {
			c.closed.Add(1)
		}
	}}
	// On a busy machine, the default threshold would exclude a router whose last heartbeat was slow.
	opts := options.Client().SetPoolMonitor(countClosed).SetLocalThreshold(time.Minute)
	c.client = mongotest.Connect(t, uri, mongotest.Through(c.nat.Proxies...), opts)
	var err error
	c.store, err = mongostore.New(c.client, mongostore.Config{Database: database})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.store.Close(context.Background())) })
	c.events, err = outbox.New(c.client, outbox.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, c.events.Setup(t.Context()))
	_, err = c.store.Commit(t.Context(), &c.order, mongostore.Changes{})
	require.NoError(t, err)
	return c
}

var natCalls = map[string]func(context.Context, *natCase) error{
	"Load": func(ctx context.Context, c *natCase) error { return c.store.Load(ctx, "o", &natOrder{}) },
	"Commit": func(ctx context.Context, c *natCase) error {
		_, err := c.store.Commit(ctx, &c.order, mongostore.Changes{})
		return err
	},
	"Append": func(ctx context.Context, c *natCase) error {
		event := outbox.Message{ID: "e", Type: "t", Handlers: []string{"h"}}
		return c.events.Transaction(ctx, func(ctx context.Context) error { return c.events.Append(ctx, event) })
	},
}

// The scenarios mostly wait, so they all run at once.
func TestForgottenConnectionsCostFewTries(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	set := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	shards := mongotest.StartSharded(t, mongotest.ShardedOptions{Shards: 1, Routers: 3})
	routers := []string{shards.URI(), shards.Router(0).Addr(), shards.Router(1).Addr(), shards.Router(2).Addr()}
	var subtests concurrentSubtests
	defer subtests.Wait()
	subtests.run(t, "one router", func(t *testing.T) { requireOneRouterRecovers(t, newNATCase(t, routers[0], "one", routers[1:]...)) })
	for topology, servers := range map[string][]string{
		"set":     {set.URI(), set.Node(0).Addr()},
		"routers": routers,
	} {
		for name, call := range natCalls {
			pools := []int{20}
			if name == "Load" {
				pools = append(pools, 100)
			}
			for _, connections := range pools {
				subtests.run(t, fmt.Sprint(topology, "/", name, "/", connections), func(t *testing.T) {
					c := newNATCase(t, servers[0], fmt.Sprint(name, connections), servers[1:]...)
					c.nat.Forget(t, c.client, connections)
					ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
					defer cancel()
					began := time.Now()

					err := call(ctx, c)

					t.Logf("%d lost tries in %s", c.nat.LostTries(), time.Since(began).Round(time.Second))
					require.NoError(t, err)
					require.Positive(t, c.nat.LostTries())
					require.LessOrEqual(t, c.nat.LostTries(), 3)
				})
			}
		}
	}
}

// The driver prefers the routers that answer, so few pings of a round reach the one whose connections are dead.
func requireOneRouterRecovers(t *testing.T, c *natCase) {
	c.nat.Forget(t, c.client, 60)
	dead := c.nat.RememberAllBut(0)
	for c.nat.LostTries() == 0 {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		_ = c.store.Load(ctx, "o", &natOrder{}) // fails if the driver chooses the first router
		cancel()
	}
	require.Eventually(t, func() bool { return c.closed.Load() >= int64(dead) }, mongotest.Timeout, 50*time.Millisecond)
}

// A call with a short deadline is not retried, but must not leave the other dead connections to the next calls.
func TestOneFailedCallClosesAllForgottenConnections(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	set := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	c := newNATCase(t, set.URI(), "short", set.Node(0).Addr())
	c.nat.Forget(t, c.client, 20)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()

	require.Error(t, c.store.Load(ctx, "o", &natOrder{}))

	require.Eventually(t, func() bool { return c.closed.Load() >= 20 }, mongotest.Timeout, 50*time.Millisecond)
	require.NoError(t, c.store.Load(t.Context(), "o", &natOrder{}))
}
