package faults_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The tests in this file record the calls of clients that share executions while faults occur. The history
// must be linearizable with respect to a compare-and-swap register.

const historyDatabase = "history"

// untilStopped is longer than any test.
const untilStopped = 24 * time.Hour

// shortOutcomeConfig stops resolving outcomes early, so that some commits return ErrUnknownOutcome.
var shortOutcomeConfig = mongostore.Config{Database: historyDatabase, OutcomeTimeout: 100 * time.Millisecond}

// recording is a history whose clients are still running.
type recording struct {
	*registerWorkload
	directStore *mongostore.Store // used for the final check; not behind a proxy
	db          *mongo.Database
	stop        func() // stops the clients and waits for them
}

// startRecording starts five history clients for each MongoDB client in through.
func startRecording(t *testing.T, client *mongo.Client, seed uint64, r *faultRecord, length time.Duration, through ...*mongo.Client) *recording {
	t.Helper()
	const each, shared = 5, 3
	direct, err := mongostore.New(client, mongostore.Config{Database: historyDatabase})
	require.NoError(t, err)
	require.NoError(t, direct.Setup(t.Context()))
	rec := &recording{registerWorkload: newRegisterWorkload(shared, each*len(through), r), directStore: direct, db: client.Database(historyDatabase)}
	ctx, cancel := context.WithTimeout(t.Context(), length)
	var clients sync.WaitGroup
	for i, client := range through {
		store, err := mongostore.New(client, shortOutcomeConfig)
		require.NoError(t, err)
		for n := range each {
			n += each * i
			clients.Go(func() { rec.runClient(ctx, t, store, n, rand.New(rand.NewPCG(seed, uint64(n)))) })
		}
	}
	rec.stop = func() { cancel(); clients.Wait() }
	t.Cleanup(rec.stop)
	return rec
}

// TestLinearizableWithLostReplies drops replies and requests, and delays requests past a disconnect.
func TestLinearizableWithLostReplies(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := testSeed(t)
	for _, topology := range topologies {
		t.Run(topology.name, func(t *testing.T) {
			t.Parallel()
			cluster := mongotest.Start(t, topology.opts)
			r := &faultRecord{Kind: "network", Fault: "messages dropped, cut off, delayed or duplicated; histories", Topology: topology.name}
			clients, proxies := lossyClients(t, cluster, seed, 3, options.Client().SetRetryWrites(false))
			for _, l := range proxies {
				l.start(heavyFaults)
			}
			rec := startRecording(t, cluster.Client(), seed, r, faultDuration(t), clients...)
			<-time.After(faultDuration(t))
			rec.stop()
			for _, l := range proxies {
				l.stop()
				r.addNetworkFaults(l.proxy)
			}
			rec.check(t, rec.directStore, rec.db)
			reportAndCheck(t, r)
		})
	}
}

func TestLinearizableWithStandaloneKills(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := testSeed(t)
	cluster := mongotest.Start(t, mongotest.Options{})
	r := &faultRecord{Kind: "server-kill", Fault: "SIGKILL of the server; histories", Topology: "standalone"}
	rec := startRecording(t, cluster.Client(), seed, r, untilStopped, shortTimeoutClients(cluster, 3)...)
	rnd := rand.New(rand.NewPCG(seed, 1000))
	for range faultCount(t, 8) {
		time.Sleep(time.Duration(200+rnd.IntN(400)) * time.Millisecond) // let the clients run before the next fault
		rec.recordKill(cluster.Node(0).Kill)
		r.Injected++
		cluster.Node(0).Restart()
	}
	time.Sleep(300 * time.Millisecond)
	rec.stop()
	rec.check(t, rec.directStore, rec.db)
	reportAndCheck(t, r)
}

func shortTimeoutClients(cluster *mongotest.Cluster, n int) (clients []*mongo.Client) {
	for range n {
		clients = append(clients, cluster.Client(shortSelectionTimeout))
	}
	return clients
}
