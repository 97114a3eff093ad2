package faults_test

import (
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

// crowd says which workloads run on one server, and who works.
type crowd struct {
	fault, kind, topology string
	seed                  uint64
	committers            int // that commit executions
	others                int // of each other kind: who emit, relay, publish and consume
	transactions          bool
	requireSlowPaths      bool                                         // else they are only logged
	sound                 *mongo.Client                                // for the checks
	client                func(store string, worker int) *mongo.Client // of a worker
}

// among shares workers out among clients.
func among(clients ...*mongo.Client) func(string, int) *mongo.Client {
	return func(_ string, worker int) *mongo.Client { return clients[worker%len(clients)] }
}

// working are the workloads, each with a row and a database that has the name of its store.
type working struct {
	rows        []*row
	stop        func()
	stopCommits func()
	failed      func() int64 // commits that were not acknowledged at once
	workers     sync.WaitGroup
	awaits      []func(t *testing.T) // return when the slow paths have been taken
	finishes    []func(t *testing.T)
}

// start lets all workloads begin.
func (c crowd) start(t *testing.T) *working {
	t.Helper()
	w := &working{}
	ctx, stop := context.WithCancel(t.Context())
	w.stop = stop
	t.Cleanup(func() { // also after a failure: they tell of theirs by t
		stop()
		w.workers.Wait()
	})
	committing, stopCommits := context.WithCancel(ctx)
	w.stopCommits = stopCommits
	c.commit(committing, t, w)
	c.relay(ctx, t, w)
	if c.transactions {
		c.publish(ctx, t, w)
	}
	return w
}

func (c crowd) row(w *working) *row {
	r := &row{Fault: c.fault, Kind: c.kind, Topology: c.topology, Shared: len(w.rows) > 0}
	w.rows = append(w.rows, r)
	return r
}

func (c crowd) random(stream int) *rand.Rand { return rand.New(rand.NewPCG(c.seed, uint64(stream))) }

func (c crowd) commit(ctx context.Context, t *testing.T, w *working) {
	t.Helper()
	r := c.row(w)
	work := newCommits(64, r)
	w.failed = func() int64 { return work.fails.Load() + atomic.LoadInt64(&r.Unknown) }
	require.NoError(t, executionsOn(t, c.sound, r.Store).Setup(t.Context()))
	for i := range c.committers {
		s := executionsOn(t, c.client(r.Store, i), r.Store)
		w.workers.Go(func() { work.work(ctx, t, s, i, c.random(i)) })
	}
	w.finishes = append(w.finishes, func(t *testing.T) { work.check(t, c.sound.Database(r.Store)) })
}

func (c crowd) watchSlowPaths(w *working, name string, slow *slowHandlers, taken func(slowCounts) bool) {
	w.awaits = append(w.awaits, func(t *testing.T) {
		t.Logf("%s: %s", name, slow.snapshot())
		if c.requireSlowPaths {
			slow.await(t, name, taken)
		}
	})
}

// fewWorkers returns the workers of the i-th relay or bus: so few that slow handlers keep other work waiting.
func fewWorkers(i int) int { return 1 + 2*(i%2) }

func (c crowd) relay(ctx context.Context, t *testing.T, w *working) {
	t.Helper()
	r := c.row(w)
	work := newRelayed(16, r, newSlowHandlers(ctx, c.seed))
	sound := executionsOn(t, c.sound, r.Store)
	require.NoError(t, sound.Setup(t.Context()))
	bursts, refiller := c.random(500), executionsOn(t, c.client(r.Store, 0), r.Store)
	for n := range slowSlots {
		work.emitSlow(t, sound, n, bursts)
	}
	w.workers.Go(func() { work.refillSlow(ctx, t, refiller, bursts) })
	for i := range c.others {
		s := executionsOn(t, c.client(r.Store, i), r.Store)
		w.workers.Go(func() { work.emits.work(ctx, t, s, i, c.random(100+i)) })
		if i < (c.others+1)/2 {
			w.workers.Go(func() { work.relay(ctx, t, s, fewWorkers(i)) })
		} else {
			w.workers.Go(func() { work.hold(ctx, s, c.random(200+i)) })
		}
	}
	c.watchSlowPaths(w, "relay", work.slow, func(n slowCounts) bool { return min(n.slow, n.verySlow, n.released, n.shortTurns) > 0 })
	w.finishes = append(w.finishes, func(t *testing.T) { work.check(t, sound, c.sound.Database(r.Store)) })
}

// maxBuses keeps the workers fewer than the keys.
const maxBuses = 2

func (c crowd) publish(ctx context.Context, t *testing.T, w *working) {
	t.Helper()
	r := c.row(w)
	work, slow := newEvents(20, r), newSlowHandlers(ctx, c.seed)
	work.byHand = eventHandlers[:1] // these workers are fast, and would leave the buses no backlog
	sound, db := eventsOn(t, c.sound, r.Store), c.sound.Database(r.Store)
	require.NoError(t, sound.Setup(t.Context()))
	require.NoError(t, db.CreateCollection(t.Context(), "orders"))
	for i := range c.others {
		client := c.client(r.Store, i)
		s := eventsOn(t, client, r.Store)
		w.workers.Go(func() { work.publish(ctx, t, s, client.Database(r.Store).Collection("orders"), i, c.random(300+i)) })
		if i < min((c.others+1)/2, maxBuses) {
			bus := work.newBus(t, s, slow, fewWorkers(i))
			w.workers.Go(func() { assert.NoError(t, bus.Run(ctx)) })
		} else {
			w.workers.Go(func() { work.consume(ctx, t, s, c.random(400+i)) })
		}
	}
	c.watchSlowPaths(w, "bus", slow, func(n slowCounts) bool { return min(n.slow, n.verySlow, n.released) > 0 })
	w.finishes = append(w.finishes, func(t *testing.T) {
		work.check(t, sound, db)
		slow.check(t)
	})
}

func executionsOn(t *testing.T, client *mongo.Client, database string) *mongostore.Store {
	t.Helper()
	s, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	return s
}

func eventsOn(t *testing.T, client *mongo.Client, database string) *outbox.Store {
	t.Helper()
	s, err := outbox.New(client, outbox.Config{Database: database})
	require.NoError(t, err)
	return s
}

// struck counts faults that all workloads have felt.
func (w *working) struck(times int64) {
	for _, r := range w.rows {
		r.Injected += times
	}
}

// finish ends all workloads, checks them and enters their rows.
func (w *working) finish(t *testing.T) {
	t.Helper()
	w.stopCommits() // on a slow machine their load keeps slow handlers from renewing their leases
	for _, await := range w.awaits {
		await(t)
	}
	w.stop()
	w.workers.Wait()
	var checks concurrentSubtests // they mostly wait for leases to expire
	for i, check := range w.finishes {
		checks.run(t, w.rows[i].Store, func(t *testing.T) {
			check(t)
			enter(t, w.rows[i])
		})
	}
	checks.Wait()
}

var (
	impatientSelection = options.Client().SetServerSelectionTimeout(2 * time.Second)
	patientSelection   = options.Client().SetServerSelectionTimeout(30 * time.Second)
)

// aWhile is work before the next fault.
func aWhile(rnd *rand.Rand) { time.Sleep(time.Duration(500+rnd.IntN(1000)) * time.Millisecond) }
