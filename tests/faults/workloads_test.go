package faults_test

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// workloadConfig describes the workloads to run against one deployment.
type workloadConfig struct {
	fault, kind, topology string
	seed                  uint64
	committers            int            // number of workers that commit executions
	commitSlots           int            // number of executions that they share; defaults to 64
	seqBlocks             map[string]int // Config.SeqBlock by store; defaults to 0
	workersPerRole        int            // number of workers in each other role: emitting, relaying, publishing, consuming
	transactions          bool
	requireSlowPaths      bool                                         // fail, rather than only log, if a scheduler slow path is never taken
	checkClient           *mongo.Client                                // used for setup and checks
	client                func(store string, worker int) *mongo.Client // returns a worker's client
	// If batches is set, the committers of a client share a Store and are joined by bursts. The clients need its monitor.
	batches *batchCoverage
}

// roundRobin distributes workers evenly over clients.
func roundRobin(clients ...*mongo.Client) func(string, int) *mongo.Client {
	return func(_ string, worker int) *mongo.Client { return clients[worker%len(clients)] }
}

// workloads are the running workloads. Each has a report record and a database named after its store.
type workloads struct {
	records     []*faultRecord
	stop        func()
	stopCommits func()
	failed      func() int64 // returns the number of commits that failed or had an unknown outcome
	workers     sync.WaitGroup
	awaits      []func(t *testing.T) // each blocks until a workload's slow paths have been taken
	checks      []func(t *testing.T)
}

func (c workloadConfig) start(t *testing.T) *workloads {
	t.Helper()
	w := &workloads{}
	ctx, stop := context.WithCancel(t.Context())
	w.stop = stop
	t.Cleanup(func() { // workers use t, so wait for them even after a failure
		stop()
		w.workers.Wait()
	})
	committing, stopCommits := context.WithCancel(ctx)
	w.stopCommits = stopCommits
	c.startCommits(committing, t, w)
	c.startRelays(ctx, t, w)
	if c.transactions {
		c.startOutbox(ctx, t, w)
	}
	return w
}

func (c workloadConfig) addRecord(w *workloads) *faultRecord {
	r := &faultRecord{Fault: c.fault, Kind: c.kind, Topology: c.topology, Shared: len(w.records) > 0}
	w.records = append(w.records, r)
	return r
}

func (c workloadConfig) random(stream int) *rand.Rand {
	return rand.New(rand.NewPCG(c.seed, uint64(stream)))
}

func (c workloadConfig) startCommits(ctx context.Context, t *testing.T, w *workloads) {
	t.Helper()
	r := c.addRecord(w)
	work := newCommitWorkload(cmp.Or(c.commitSlots, 64), r)
	w.failed = func() int64 { return work.failures.Load() + atomic.LoadInt64(&r.Unknown) }
	require.NoError(t, c.newExecutionStore(t, c.checkClient, r.Store).Setup(t.Context()))
	work.loadsMayBeStale = c.kind == "failover" || c.kind == shardFailover
	sharedStores := map[*mongo.Client]*mongostore.Store{}
	for i := range c.committers {
		client := c.client(r.Store, i)
		s := sharedStores[client]
		if s == nil {
			s = c.newExecutionStore(t, client, r.Store)
			if c.batches != nil {
				sharedStores[client] = s
				w.workers.Go(func() { work.runBursts(ctx, t, s, c.batches, i, c.random(2000+i)) })
			}
		}
		w.workers.Go(func() { work.runWorker(ctx, t, s, i, c.random(i)) })
	}
	w.checks = append(w.checks, func(t *testing.T) {
		work.check(t, c.checkClient.Database(r.Store))
		if c.batches != nil {
			c.batches.check(t)
		}
	})
}

func (c workloadConfig) watchSlowPaths(w *workloads, name string, slow *slowHandlers, taken func(slowCounts) bool) {
	w.awaits = append(w.awaits, func(t *testing.T) {
		t.Logf("%s: %s", name, slow.snapshot())
		if c.requireSlowPaths {
			slow.await(t, name, taken)
		}
	})
}

// fewWorkers returns the workers of the i-th relay or bus: so few that slow handlers keep other work waiting.
func fewWorkers(i int) int { return 1 + 2*(i%2) }

func (c workloadConfig) startRelays(ctx context.Context, t *testing.T, w *workloads) {
	t.Helper()
	r := c.addRecord(w)
	work := newRelayWorkload(16, r, newSlowHandlers(ctx, c.seed))
	direct := c.newExecutionStore(t, c.checkClient, r.Store)
	require.NoError(t, direct.Setup(t.Context()))
	bursts, refiller := c.random(500), c.newExecutionStore(t, c.client(r.Store, 0), r.Store)
	for n := range slowSlots {
		work.emitSlow(t, direct, n, bursts)
	}
	w.workers.Go(func() { work.refillSlow(ctx, t, refiller, bursts) })
	for i := range c.workersPerRole {
		s := c.newExecutionStore(t, c.client(r.Store, i), r.Store)
		w.workers.Go(func() { work.emits.runWorker(ctx, t, s, i, c.random(100+i)) })
		if i < (c.workersPerRole+1)/2 {
			w.workers.Go(func() { work.runRelay(ctx, t, s, fewWorkers(i)) })
		} else {
			w.workers.Go(func() { work.runHolder(ctx, s, c.random(200+i)) })
		}
	}
	quiet := c.newExecutionStore(t, c.client(r.Store, 1), r.Store)
	w.workers.Go(func() { work.runQuietProcess(ctx, t, quiet, c.checkClient.Database(r.Store), 0, c.seed) })
	if c.kind != "small-pool" { // its relays may never catch up
		w.awaits = append(w.awaits, work.awaitHandovers)
	}
	c.watchSlowPaths(w, "relay", work.slow, func(n slowCounts) bool { return min(n.slow, n.verySlow, n.released, n.releasedEarly) > 0 })
	w.checks = append(w.checks, func(t *testing.T) { work.check(t, direct, c.checkClient.Database(r.Store)) })
}

// maxBuses keeps the workers fewer than the keys.
const maxBuses = 2

func (c workloadConfig) startOutbox(ctx context.Context, t *testing.T, w *workloads) {
	t.Helper()
	r := c.addRecord(w)
	work, slow := newOutboxWorkload(20, r), newSlowHandlers(ctx, c.seed)
	work.manualHandlers = eventHandlers[:1] // these workers are fast, and would leave the buses no backlog
	direct, db := newOutboxStore(t, c.checkClient, r.Store), c.checkClient.Database(r.Store)
	require.NoError(t, direct.Setup(t.Context()))
	require.NoError(t, db.CreateCollection(t.Context(), "orders"))
	for i := range c.workersPerRole {
		client := c.client(r.Store, i)
		s := newOutboxStore(t, client, r.Store)
		w.workers.Go(func() { work.publish(ctx, t, s, client.Database(r.Store).Collection("orders"), i, c.random(300+i)) })
		if i < min((c.workersPerRole+1)/2, maxBuses) {
			bus := work.newBus(t, s, slow, fewWorkers(i))
			w.workers.Go(func() { assert.NoError(t, bus.Run(ctx)) })
		} else {
			w.workers.Go(func() { work.consume(ctx, t, s, c.random(400+i)) })
		}
	}
	c.watchSlowPaths(w, "bus", slow, func(n slowCounts) bool { return min(n.slow, n.verySlow, n.released) > 0 })
	w.checks = append(w.checks, func(t *testing.T) {
		work.check(t, direct, db)
		slow.check(t)
	})
}

func newExecutionStore(t *testing.T, client *mongo.Client, database string) *mongostore.Store {
	t.Helper()
	return workloadConfig{}.newExecutionStore(t, client, database)
}

func (c workloadConfig) newExecutionStore(t *testing.T, client *mongo.Client, database string) *mongostore.Store {
	t.Helper()
	s, err := mongostore.New(client, mongostore.Config{Database: database, SeqBlock: c.seqBlocks[database]})
	require.NoError(t, err)
	return s
}

func newOutboxStore(t *testing.T, client *mongo.Client, database string) *outbox.Store {
	t.Helper()
	s, err := outbox.New(client, outbox.Config{Database: database})
	require.NoError(t, err)
	return s
}

// addFaults counts faults that affected all workloads.
func (w *workloads) addFaults(times int64) {
	for _, r := range w.records {
		r.Injected += times
	}
}

// finish stops and checks all workloads, and reports their records.
func (w *workloads) finish(t *testing.T) {
	t.Helper()
	w.stopCommits() // on a slow machine the commit load keeps slow handlers from renewing their leases
	for _, await := range w.awaits {
		await(t)
	}
	w.stop()
	w.workers.Wait()
	var checks concurrentSubtests // the checks mostly wait for leases to expire
	for i, check := range w.checks {
		checks.run(t, w.records[i].Store, func(t *testing.T) {
			check(t)
			reportAndCheck(t, w.records[i])
		})
	}
	checks.Wait()
}

var (
	shortSelectionTimeout = options.Client().SetServerSelectionTimeout(2 * time.Second)
	longSelectionTimeout  = options.Client().SetServerSelectionTimeout(30 * time.Second)
)

// randomPause lets the workloads run for 0.5 to 1.5 seconds.
func randomPause(rnd *rand.Rand) { time.Sleep(time.Duration(500+rnd.IntN(1000)) * time.Millisecond) }
