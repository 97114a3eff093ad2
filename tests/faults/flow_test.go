package faults_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// make test/faults SCENARIO=flow sets these. The test then runs on one topology, kills its server five times and is recorded.
const (
	envFlowRuns     = "MONGOSTORE_TEST_FLOW_RUNS"
	envFlowTopology = "MONGOSTORE_TEST_FLOW_TOPOLOGY"
)

const minFlowRounds = 10

// TestFlowSurvivesKills executes workflows in four processes, which it kills and pauses. It also kills the server,
// loses replies, and sends each signal twice. It is not parallel, because other tests would starve its workers, whose leases are short.
func TestFlowSurvivesKills(t *testing.T) {
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	if text := os.Getenv(envFlowRuns); text != "" {
		runs, err := strconv.Atoi(text)
		require.NoError(t, err, envFlowRuns)
		require.GreaterOrEqual(t, runs, minFlowRounds, envFlowRuns)
		s := newFlowScenario(t, cmp.Or(os.Getenv(envFlowTopology), "replicaset"), runs)
		defer func() { s.record.Failed = t.Failed(); mongotest.Report(t, s.record) }()
		s.run(5, faultRates{replyCut: 50, replyDrop: 2})
		return
	}
	var subtests concurrentSubtests
	defer subtests.Wait()
	for _, topology := range []string{"standalone", "replicaset"} {
		subtests.run(t, topology, func(t *testing.T) {
			newFlowScenario(t, topology, 200).run(1, faultRates{replyCut: 50}) // a dropped reply would cost a timeout
		})
	}
}

// flowScenario is a private server with workers and callers, all of which reach it through a lossy proxy.
type flowScenario struct {
	t       *testing.T
	servers []*mongotest.Node // killed in turn
	direct  *mongo.Client     // for setup and checks
	checker *flow.Engine      // on the direct client
	network *lossyProxy
	journal *flowJournal
	fleet   *flowFleet
	caller  *flow.Engine
	order   *flow.Workflow[flowInput, flowResults]
	inputs  []flowInput // by run number
	record  *flowRecord

	hasLostQueue bool
}

func newFlowScenario(t *testing.T, topology string, runs int) *flowScenario {
	t.Helper()
	s := &flowScenario{t: t, journal: newFlowJournal(), record: &flowRecord{Runs: runs}}
	entry := s.startServers(topology)
	t.Cleanup(s.servers[0].Kill) // skips the check for open cursors, which killed workers leave behind
	s.direct = entry.Client(longSelectionTimeout, flowClientOptions())
	s.network = newLossyProxy(t, entry.Addr(), mongotest.Seed(t), 0)
	s.network.leases = newLeaseReplyLoss()
	var err error
	s.checker, err = newFlowEngine(s.direct)
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	require.NoError(t, s.checker.Setup(ctx))
	if topology == "sharded" {
		require.NoError(t, s.checker.Shard(ctx))
	}
	require.NoError(t, s.direct.Database(flowDatabase).CreateCollection(ctx, effectsCollection))
	s.record.Server = serverVersion(t, s.direct)
	s.caller, err = newFlowEngine(mongotest.Connect(t, s.network.proxy.URI(), flowClientOptions()))
	require.NoError(t, err)
	s.order = flow.Register[flowInput, flowResults](s.caller, flowWorkflow, nil)
	for i := range runs {
		s.inputs = append(s.inputs, flowInput{HasTransaction: topology != "standalone", HasChild: i%5 == 2})
	}
	s.fleet = startFlowFleet(t, s.network.proxy.URI(), s.journal)
	return s
}

// startServers returns the node to which clients connect.
func (s *flowScenario) startServers(topology string) *mongotest.Node {
	switch topology {
	case "standalone":
		s.record.Topology, s.servers = "standalone", mongotest.Start(s.t, mongotest.Options{}).Nodes()
	case "replicaset":
		s.record.Topology, s.servers = "replica set", mongotest.Start(s.t, mongotest.Options{ReplicaSet: true, Args: shortTransactionLifetime}).Nodes()
	case "sharded":
		cluster := mongotest.StartSharded(s.t, mongotest.ShardedOptions{Routers: 1, ShardArgs: shortTransactions})
		s.record.Topology, s.servers = "sharded cluster", slices.Concat(cluster.Shard(0).Nodes(), cluster.Shard(1).Nodes())
		return cluster.Router(0)
	default:
		s.t.Fatalf("%s must be standalone, replicaset or sharded, got %q", envFlowTopology, topology)
	}
	return s.servers[0]
}

func (s *flowScenario) run(serverKills int, rates faultRates) {
	began := time.Now()
	s.network.start(rates)
	if s.runRounds(serverKills) && s.runUntilQueueWasLost() && s.runUntilLeasesWereHandedOver() {
		s.network.stop()
		s.awaitIdle()
	}
	s.fleet.killAll()
	replies := s.network.proxy.Replies()
	s.record.LostReplies, s.record.Seconds = replies.Cut+replies.Dropped, time.Since(began).Seconds()
	s.check()
	require.Equal(s.t, serverKills, s.record.ServerKills)
}

func flowRunID(i int) string { return fmt.Sprintf("run-%05d", i) }

// runRounds starts the runs in rounds with one fault each, so that the faults hit runs in progress on a machine of
// any speed. It reports whether the function of every run has returned.
func (s *flowScenario) runRounds(serverKills int) bool {
	ctx, cancel := context.WithCancel(s.t.Context())
	var callers sync.WaitGroup
	defer callers.Wait()
	defer cancel()
	runs := len(s.inputs)
	rounds := max(minFlowRounds, runs/100)
	firstRunOf := func(round int) int { return max(round, 0) * runs / rounds }
	for round := range rounds {
		const maxOpenRounds = 6 // a round waits for an earlier one, so that no backlog grows
		if !s.awaitRuns(firstRunOf(round-maxOpenRounds), firstRunOf(round-maxOpenRounds+1)) {
			return false
		}
		first, end := firstRunOf(round), firstRunOf(round+1)
		victim := (first + end) / 2
		s.inputs[victim].HeldStep = []string{"slow", "apply", "flaky"}[round%3]
		var queue *queueLoss
		if round%4 == 3 {
			queue = s.holdWithQueuedCheckpoints(victim)
		}
		for i := first; i < end; i++ {
			callers.Go(func() { s.startAndSignal(ctx, i, i == victim) })
		}
		inject := s.killWorker
		if round == (2*s.record.ServerKills+1)*rounds/(2*serverKills) {
			inject = s.killServer
		} else if round%4 == 0 {
			inject = s.pauseWorker
		}
		p, ok := s.awaitHeld(victim)
		if !ok {
			return false
		}
		if queue != nil {
			s.loseQueue(queue)
		}
		inject(p, callID{flowRunID(victim), "step " + s.inputs[victim].HeldStep})
	}
	return s.awaitRuns(0, runs)
}

func (s *flowScenario) awaitHeld(i int) (*flowProcess, bool) {
	return mongotest.TryReceive(s.t, s.fleet.held, "a held attempt of "+flowRunID(i))
}

// addRun returns the number of a further run.
func (s *flowScenario) addRun() int {
	s.inputs = append(s.inputs, flowInput{})
	s.record.Runs++
	return len(s.inputs) - 1
}

func (s *flowScenario) killWorker(p *flowProcess, _ callID) {
	s.fleet.kill(p)
	s.fleet.start(p.slot)
	s.record.WorkerKills++
}

// pauseWorker lasts until another worker has taken the lease and completed the held step.
func (s *flowScenario) pauseWorker(p *flowProcess, held callID) {
	p.Pause()
	mongotest.TryReceive(s.t, s.journal.firstReturn(held).opened, "another worker to take over "+held.run)
	p.Resume()
	p.release(held.run)
	s.record.Pauses++
}

func (s *flowScenario) killServer(p *flowProcess, held callID) {
	server := s.servers[s.record.ServerKills%len(s.servers)]
	server.Kill()
	p.release(held.run)
	server.Restart()
	s.record.ServerKills++
}

// startAndSignal starts a run and sends it two signals, each twice. Most runs suspend before a signal arrives. For
// half of the runs, a worker makes each call first.
func (s *flowScenario) startAndSignal(ctx context.Context, i int, atOnce bool) {
	id, usesWorkers := flowRunID(i), atOnce || i%2 == 0
	if usesWorkers {
		s.callThroughWorker(ctx, flowCall{Run: id, Input: s.inputs[i]})
	}
	s.retry(ctx, func() error { _, err := s.order.Start(ctx, id, s.inputs[i]); return err })
	for n := 1; n <= 2; n++ {
		if !atOnce {
			wait.For(ctx, rand.N(time.Second))
		}
		payload := signalPayload(id, n)
		if usesWorkers {
			s.callThroughWorker(ctx, flowCall{Run: id, Signal: payload})
		}
		for range 2 {
			s.retry(ctx, func() error { return s.caller.Signal(ctx, id, flowSignal, payload, payload) })
		}
	}
}

func signalPayload(run string, n int) string { return fmt.Sprintf("%s item %d", run, n) }

// retry repeats a call until it succeeds, or returns an error that no fault explains.
func (s *flowScenario) retry(ctx context.Context, call func() error) {
	unexplained := []error{mongostore.ErrNotFound, mongostore.ErrExists, mongostore.ErrInvalid, mongostore.ErrDamaged, flow.ErrFinished}
	for err := call(); err != nil && wait.For(ctx, 50*time.Millisecond); err = call() {
		if slices.ContainsFunc(unexplained, func(target error) bool { return errors.Is(err, target) }) {
			s.t.Errorf("a caller got: %v", err)
			return
		}
	}
}

func (s *flowScenario) awaitRuns(first, end int) bool {
	for i := first; i < end; i++ {
		if _, ok := mongotest.TryReceive(s.t, s.journal.firstReturn(callID{run: flowRunID(i)}).opened, flowRunID(i)); !ok {
			return false
		}
	}
	return true
}

// awaitIdle waits for the final commits. The checks report whatever is left if it times out.
func (s *flowScenario) awaitIdle() {
	ctx, cancel := context.WithTimeout(s.t.Context(), mongotest.Timeout)
	defer cancel()
	for wait.For(ctx, 50*time.Millisecond) {
		if stats, err := s.checker.Store().Stats(ctx); err == nil && stats.Pending == 0 {
			return
		}
	}
	s.t.Error("timed out waiting for the pending events of the runs")
}
