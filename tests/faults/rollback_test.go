package faults_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestUnreplicatedWritesAreRolledBack kills a primary whose latest writes have reached no other member. Those
// writes must not be acknowledged: their outcome must stay unknown until the new primary has them.
func TestUnreplicatedWritesAreRolledBack(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := mongotest.Seed(t)
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 3})
	r := &faultRecord{Kind: "failover", Fault: "unreplicated writes, then SIGKILL of the primary", Topology: setOfThree}
	work := newCommitWorkload(16, r)
	client := cluster.Client(options.Client().SetServerSelectionTimeout(2 * time.Second))
	store, err := mongostore.New(client, mongostore.Config{Database: "rollback"})
	require.NoError(t, err)
	require.NoError(t, newExecutionStore(t, cluster.Client(), "rollback").Setup(t.Context()))
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var workers sync.WaitGroup
	for w := range 16 {
		workers.Go(func() { work.runWorker(ctx, t, store, w, rand.New(rand.NewPCG(seed, uint64(w)))) })
	}
	for range faultCount(t, 1) {
		time.Sleep(500 * time.Millisecond) // let the workload run before the next fault
		primary := cluster.Primary()
		others := []*mongotest.Node{}
		for _, n := range cluster.Nodes() {
			if n != primary {
				others = append(others, n)
			}
		}
		setReplication(t, others, false)
		time.Sleep(time.Second) // accumulate unreplicated writes
		primary.Kill()
		r.Injected++
		setReplication(t, others, true)
		cluster.Primary()
		time.Sleep(500 * time.Millisecond) // let the workload run without the old primary
		primary.Restart()
	}
	time.Sleep(500 * time.Millisecond)
	stop()
	workers.Wait()
	work.check(t, cluster.Client().Database("rollback"))
	reportAndCheck(t, r)
}

// setReplication turns replication from the primary to the given nodes on or off.
func setReplication(t *testing.T, nodes []*mongotest.Node, on bool) {
	t.Helper()
	mode := "alwaysOn"
	if on {
		mode = "off"
	}
	for _, n := range nodes {
		point := bson.D{{Key: "configureFailPoint", Value: "stopReplProducer"}, {Key: "mode", Value: mode}}
		require.NoError(t, n.Client().Database("admin").RunCommand(t.Context(), point).Err())
	}
}
