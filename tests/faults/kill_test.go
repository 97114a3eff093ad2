package faults_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const minKills = 20

// TestCommitsSurviveStandaloneKill repeatedly kills and restarts the server while 32 goroutines commit and
// others create executions in bursts. Further commits take the lease for a relay.
func TestCommitsSurviveStandaloneKill(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	cluster := mongotest.Start(t, mongotest.Options{})
	r := &faultRecord{Kind: "server-kill", Fault: "SIGKILL of the server", Topology: "standalone"}
	work := newCommitWorkload(64, r)
	batches := &batchCoverage{database: "faults"}
	client := cluster.Client(shortSelectionTimeout, batches.monitor())
	store, err := mongostore.New(client, mongostore.Config{Database: "faults"})
	require.NoError(t, err)
	require.NoError(t, newExecutionStore(t, cluster.Client(), "faults").Setup(t.Context()))
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	seed := mongotest.Seed(t)
	var workers sync.WaitGroup
	for w := range 32 {
		workers.Go(func() { work.runWorker(ctx, t, store, w, rand.New(rand.NewPCG(seed, uint64(w)))) })
	}
	workers.Go(func() { work.runBursts(ctx, t, store, batches, 0, rand.New(rand.NewPCG(seed, 2000))) })
	relayed := &faultRecord{Kind: r.Kind, Fault: r.Fault, Topology: r.Topology, Shared: true}
	finishRelayed := startQuietWorkload(t, cluster.Client(longSelectionTimeout), "relay", relayed, cluster.Client(shortSelectionTimeout))
	rnd := rand.New(rand.NewPCG(seed, 1000))
	began := time.Now()
	for n := 0; n < minKills || time.Since(began) < faultDuration(t); n++ {
		work := time.Duration(100+rnd.IntN(300)) * time.Millisecond // run time before the next fault
		if n >= minKills && n%2 == 0 {
			work *= 20 // a server that has just restarted has little to lose
		}
		time.Sleep(work)
		cluster.Node(0).Kill()
		r.Injected++
		cluster.Node(0).Restart()
	}
	time.Sleep(300 * time.Millisecond)
	stop()
	workers.Wait()
	work.check(t, cluster.Client().Database("faults"))
	batches.check(t)
	reportAndCheck(t, r)
	finishRelayed()
	relayed.Injected = r.Injected
	reportAndCheck(t, relayed)
}
