package faults_test

import (
	"math/rand/v2"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestLinearizableDuringFailover exempts loads during a failover, which may be stale: a frozen or partitioned
// primary answers before it learns of its successor, and a new primary does not know the commit point at
// once.
func TestLinearizableDuringFailover(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	t.Run("Killed", func(t *testing.T) {
		t.Parallel()
		batches := &batchCoverage{database: historyDatabase}
		cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 3})
		checkFailoverHistory(t, cluster, "SIGKILL and step-down of the primary; histories", cluster.Client(), shortTimeoutClients(cluster, 3, batches), batches, killOrStepDown(t))
	})
	t.Run("Frozen", func(t *testing.T) {
		t.Parallel()
		batches := &batchCoverage{database: historyDatabase}
		cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 3})
		checkFailoverHistory(t, cluster, "SIGSTOP of the primary for longer than an election; histories", cluster.Client(), shortTimeoutClients(cluster, 3, batches), batches, func(primary *mongotest.Node) func() {
			primary.Pause()
			time.Sleep(3 * time.Second) // an election takes two seconds
			return primary.Resume
		})
	})
	t.Run("Partitioned", func(t *testing.T) {
		t.Parallel()
		batches := &batchCoverage{database: historyDatabase}
		m := startProxiedSet(t)
		p := &pinnedDialer{}
		p.pinTo(m.Primary())
		clients := []*mongo.Client{m.client(t, shortSelectionTimeout, batches.monitor()), m.client(t, shortSelectionTimeout, batches.monitor()), p.client(t, shortSelectionTimeout, batches.monitor())}
		checkFailoverHistory(t, m.Cluster, "partitioned primary that still answers clients; histories", m.client(t), clients, batches, func(primary *mongotest.Node) func() {
			p.pinTo(primary)
			heal := m.partition(m.index(primary))
			next := m.elect(t, primary)
			time.Sleep(2 * time.Second) // run with two members that both act as primary
			return func() {
				p.pinTo(next)
				heal()
				m.waitHealthy(t)
			}
		})
	})
}

// checkFailoverHistory records and checks a history while inject disrupts the primary. The function that
// inject returns undoes the fault.
func checkFailoverHistory(t *testing.T, cluster *mongotest.Cluster, fault string, direct *mongo.Client, clients []*mongo.Client, batches *batchCoverage, inject func(primary *mongotest.Node) (restore func())) {
	seed := mongotest.Seed(t)
	r := &faultRecord{Kind: "failover", Fault: fault, Topology: setOfThree}
	rec := startRecording(t, direct, seed, r, untilStopped, batches, clients...)
	rnd := rand.New(rand.NewPCG(seed, 1000))
	for range faultCount(t, 2) {
		time.Sleep(time.Duration(500+rnd.IntN(500)) * time.Millisecond) // let the clients run before the next fault
		done := rec.beginFailover()
		restore := inject(cluster.Primary())
		r.Injected++
		cluster.Primary()
		time.Sleep(time.Duration(rnd.IntN(1000)) * time.Millisecond) // let the clients run without the old primary
		restore()
		cluster.Primary()
		done()
		time.Sleep(2 * time.Second) // wait for the stale-read window to close
	}
	time.Sleep(500 * time.Millisecond)
	rec.stop()
	rec.check(t, rec.directStore, rec.db)
	batches.check(t)
	reportAndCheck(t, r)
}

// killOrStepDown returns a fault that alternately kills and steps down the primary.
func killOrStepDown(t *testing.T) func(*mongotest.Node) func() {
	turn := 0
	return func(primary *mongotest.Node) func() {
		if turn++; turn%2 == 1 {
			primary.Kill()
			return primary.Restart
		}
		stepDown := bson.D{{Key: "replSetStepDown", Value: 5}, {Key: "force", Value: true}}
		if err := primary.Client().Database("admin").RunCommand(t.Context(), stepDown).Err(); err != nil {
			t.Logf("step down: %v", err) // stepping down may close the connection
		}
		return func() {}
	}
}
