package faults_test

import (
	"context"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const setOfThree = "replica set of three"

// TestPrimaryFailover kills, steps down or freezes the primary of a three-member replica set.
func TestPrimaryFailover(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	for name, fault := range map[string]struct {
		fault  string
		inject func(t *testing.T, primary *mongotest.Node, rnd *rand.Rand) (restore func())
	}{
		"Killed": {"SIGKILL of the primary", func(_ *testing.T, primary *mongotest.Node, _ *rand.Rand) func() {
			primary.Kill()
			return primary.Restart
		}},
		"SteppedDown": {"step-down of the primary", func(t *testing.T, primary *mongotest.Node, rnd *rand.Rand) func() {
			force := bson.D{{Key: "replSetStepDown", Value: 2 + rnd.IntN(3)}, {Key: "secondaryCatchUpPeriodSecs", Value: 0}, {Key: "force", Value: true}}
			if err := primary.Client().Database("admin").RunCommand(t.Context(), force).Err(); err != nil {
				t.Logf("step down: %v", err) // stepping down may close the connection
			}
			return func() {}
		}},
		"Frozen": {"SIGSTOP of the primary for longer than an election", func(_ *testing.T, primary *mongotest.Node, _ *rand.Rand) func() {
			primary.Pause()
			return primary.Resume
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			seed := mongotest.Seed(t)
			rnd := rand.New(rand.NewPCG(seed, 1000))
			cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 3})
			batches := &batchCoverage{database: "executions"}
			w := workloadConfig{
				fault: fault.fault, kind: "failover", topology: setOfThree, seed: seed, committers: 32, workersPerRole: 4, transactions: true, requireSlowPaths: true,
				checkClient: cluster.Client(longSelectionTimeout), client: roundRobin(cluster.Client(shortSelectionTimeout, batches.monitor()), cluster.Client(shortSelectionTimeout, batches.monitor())),
				batches: batches,
			}.start(t)
			for range faultCount(t, 2) {
				randomPause(rnd)
				restore := fault.inject(t, cluster.Primary(), rnd)
				w.addFaults(1)
				cluster.Primary()
				randomPause(rnd)
				restore()
				waitAllHealthy(t, cluster)
			}
			w.finish(t)
		})
	}
}

// TestStalePrimary partitions the primary from the other members, which elect a new one. Some clients follow
// the replica set; others stay connected to the old primary. Acknowledged writes must not be lost, and
// unconfirmed writes must be reported as unknown.
func TestStalePrimary(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := mongotest.Seed(t)
	rnd := rand.New(rand.NewPCG(seed, 1000))
	m := startProxiedSet(t)
	p := &pinnedDialer{}
	p.pinTo(m.Primary())
	batches := &batchCoverage{database: "executions"}
	w := workloadConfig{
		fault: "partitioned primary that still answers clients", kind: "failover", topology: setOfThree, seed: seed, committers: 32, workersPerRole: 4, transactions: true,
		checkClient: m.client(t, longSelectionTimeout), client: roundRobin(m.client(t, shortSelectionTimeout, batches.monitor()), p.client(t, shortSelectionTimeout, batches.monitor())),
		batches: batches,
	}.start(t)
	deadline := time.Now().Add(retryTimeout) // a slow election injects no fault, so the rounds continue until one does
	for n := 0; n < faultCount(t, 2) || w.records[0].Injected == 0 && time.Now().Before(deadline); n++ {
		randomPause(rnd)
		old := m.Primary()
		p.pinTo(old)
		randomPause(rnd)
		heal := m.partition(m.index(old))
		next := m.elect(t, old)
		if mongod.IsWritable(t.Context(), old.URI()) { // the set now has two primaries
			w.addFaults(1)
		}
		if n%2 == 0 { // in every other round, heal only after the old primary has stepped down
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			for mongod.IsWritable(ctx, old.URI()) {
				time.Sleep(100 * time.Millisecond) // poll, because the step-down is not announced
			}
			cancel()
		} else {
			randomPause(rnd)
		}
		p.pinTo(next)
		heal()
		m.waitHealthy(t)
	}
	require.Positive(t, w.records[0].Injected, "the old primary always stepped down before the election ended")
	w.finish(t)
}

// elect makes a member other than old the primary.
func (m *proxiedSet) elect(t *testing.T, old *mongotest.Node) (next *mongotest.Node) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for ctx.Err() == nil {
		for _, n := range m.Nodes() {
			if n == old {
				continue
			}
			err := n.Client().Database("admin").RunCommand(ctx, bson.D{{Key: "replSetStepUp", Value: 1}}).Err()
			if err == nil && mongod.WaitWritable(ctx, n.URI()) == nil {
				return n
			} // a lagging member loses the election, so try the next
		}
	}
	t.Fatal("no other member was elected")
	return nil
}
