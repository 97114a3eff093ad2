package faults_test

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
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
	directStore *mongostore.Store   // used for the final check; not behind a proxy
	stores      []*mongostore.Store // one for each MongoDB client of the history clients
	db          *mongo.Database
	stop        func() // stops the clients and waits for them
}

// startRecording starts five history clients and a series of bursts on one Store for each MongoDB client in
// through. Those clients must have the monitor of batches.
func startRecording(t *testing.T, client *mongo.Client, seed uint64, r *faultRecord, length time.Duration, batches *batchCoverage, through ...*mongo.Client) *recording {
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
		rec.stores = append(rec.stores, store)
		for n := range each {
			n += each * i
			clients.Go(func() { rec.runClient(ctx, t, store, n, rand.New(rand.NewPCG(seed, uint64(n)))) })
		}
		first := each*len(through) + burstSize*i
		clients.Go(func() { rec.runBursts(ctx, t, store, batches, first, rand.New(rand.NewPCG(seed, uint64(first)))) })
	}
	rec.stop = func() { cancel(); clients.Wait() }
	t.Cleanup(rec.stop)
	return rec
}

// loadBehindHeldReplies records a sequence that random faults produce only by chance: the server answers loads,
// another store commits to their executions, and new loads start while the proxy still holds the old replies.
func (r *recording) loadBehindHeldReplies(t *testing.T, store *mongostore.Store, proxy *mongotest.Proxy, seed uint64) {
	const firstClient = 1000 // above the numbers of the other clients
	var loads, committers sync.WaitGroup
	release := make(chan struct{})
	answered := map[string]chan struct{}{} // by execution ID; receives once the server has answered its load
	for i := range burstSize {
		answered[fmt.Sprintf("held-%02d", i)] = make(chan struct{}, 1)
	}
	markAnswered := func(id string) {
		select {
		case answered[id] <- struct{}{}:
		default:
		}
	}
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		action := mongotest.Pass
		for id := range answered {
			if bytes.Contains(m.Request, []byte(id)) {
				markAnswered(id)
				action = mongotest.Hold(release)
			}
		}
		return action
	})
	defer proxy.OnReply(nil)
	for i, id := range slices.Sorted(maps.Keys(answered)) {
		reader, writer := firstClient+2*i, firstClient+2*i+1
		loads.Go(func() {
			r.recordLoad(t.Context(), store, reader, "", newContentExecution(id))
			markAnswered(id) // a load that fails has no reply to hold
		})
		committers.Go(func() {
			<-answered[id]
			r.commit(t.Context(), r.directStore, writer, newContentExecution(id), id, rand.New(rand.NewPCG(seed, uint64(writer))))
			loads.Go(func() { r.recordLoad(t.Context(), store, writer, "", newContentExecution(id)) })
		})
	}
	committers.Wait()
	time.Sleep(50 * time.Millisecond) // a load that wrongly joins an earlier command sends nothing to wait for
	close(release)
	loads.Wait()
}

// TestLinearizableWithLostReplies drops replies and requests, and delays requests past a disconnect.
func TestLinearizableWithLostReplies(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := mongotest.Seed(t)
	for _, topology := range topologies {
		t.Run(topology.name, func(t *testing.T) {
			t.Parallel()
			cluster := mongotest.Start(t, topology.opts)
			r := &faultRecord{Kind: "network", Fault: "messages dropped, cut off, delayed or duplicated; histories", Topology: topology.name}
			batches := &batchCoverage{database: historyDatabase, minRepliesLost: minBatchRepliesLost}
			clients, proxies := lossyClients(t, cluster, seed, 3, options.Client().SetRetryWrites(false), batches.monitor())
			rec := startRecording(t, cluster.Client(), seed, r, faultDuration(t), batches, clients...)
			end := time.After(faultDuration(t))
			rec.loadBehindHeldReplies(t, rec.stores[0], proxies[0].proxy, seed)
			for _, l := range proxies {
				l.batches = batches
				l.start(heavyFaults)
			}
			<-end
			rec.stop()
			for _, l := range proxies {
				l.stop()
				r.addNetworkFaults(l.proxy)
			}
			rec.check(t, rec.directStore, rec.db)
			batches.check(t)
			reportAndCheck(t, r)
		})
	}
}

func TestLinearizableWithStandaloneKills(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := mongotest.Seed(t)
	cluster := mongotest.Start(t, mongotest.Options{})
	r := &faultRecord{Kind: "server-kill", Fault: "SIGKILL of the server; histories", Topology: "standalone"}
	batches := &batchCoverage{database: historyDatabase}
	rec := startRecording(t, cluster.Client(), seed, r, untilStopped, batches, shortTimeoutClients(cluster, 3, batches)...)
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
	batches.check(t)
	reportAndCheck(t, r)
}

func shortTimeoutClients(cluster *mongotest.Cluster, n int, batches *batchCoverage) (clients []*mongo.Client) {
	for range n {
		clients = append(clients, cluster.Client(shortSelectionTimeout, batches.monitor()))
	}
	return clients
}
