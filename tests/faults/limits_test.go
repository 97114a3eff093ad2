package faults_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const (
	limitedKeys  = 100
	runsPerRound = 500
	spareKey     = "spare" // of the runs that reachRate adds to the plan
	maxSmallCost = 8       // in the first queue
)

var (
	openingRuns    = runConcurrency * 6 / 5 // they fill the quotas, and get no control
	minLimitedRuns = runConcurrency * 2
	maxOpenRuns    = runConcurrency * 2 // started and unfinished
)

// TestLimitsSurviveKills executes runs with tickets in four processes, which it kills. It also loses replies, kills the
// primary, and cancels, terminates and deletes runs. The peak use of each quota must equal the quota, with no tolerance apart from the
// exceptions at quotaUsage. Every run must finish, and no slot may stay taken.
// Like TestFlowSurvivesKills, it is not parallel.
func TestLimitsSurviveKills(t *testing.T) {
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	if os.Getenv(envLimitsRuns) == "" {
		newLimitsScenario(t, "replicaset", minLimitedRuns).run(faultRates{replyCut: 50}) // a dropped reply would cost a timeout
		return
	}
	runs := mongotest.EnvInt(t, envLimitsRuns, 0)
	require.GreaterOrEqual(t, runs, minLimitedRuns, envLimitsRuns)
	s := newLimitsScenario(t, cmp.Or(os.Getenv(envFlowTopology), "replicaset"), runs)
	defer func() { s.record.Failed = t.Failed(); mongotest.Report(t, s.record) }()
	s.run(faultRates{replyCut: 50, replyDrop: 1})
}

// The controls that a run may get.
const (
	cancelRun    = "cancel"
	terminateRun = "terminate"
)

// limitedRun is the plan for one run.
type limitedRun struct {
	limitedInput
	id        string
	control   string // or empty
	isWorking bool   // the control waits for an attempt in workLimit; otherwise the run is usually still queued
	isDeleted bool   // as soon as Delete allows it
}

// limitsScenario is private servers with workers and a caller, all of which reach each server through a lossy proxy.
type limitsScenario struct {
	t          *testing.T
	rnd        *rand.Rand
	nextVictim func() *mongotest.Node // the server to kill
	networks   []*lossyProxy
	journal    *flowJournal
	fleet      *flowFleet
	checker    *flow.Engine // without a proxy
	caller     *flow.Engine
	job        *flow.Workflow[limitedInput, bool]
	runs       []limitedRun
	openGates  []string
	ended      chan struct{} // receives when a run's function has returned, or its control is complete
	refusals   atomic.Int64  // of Delete, for a run that had finished
	record     *limitsRecord
	split      *splitWorkload
}

func newLimitsScenario(t *testing.T, topology string, runs int) *limitsScenario {
	t.Helper()
	seed := mongotest.Seed(t)
	s := &limitsScenario{t: t, rnd: rand.New(rand.NewPCG(seed, 1000)), journal: newFlowJournal(), ended: make(chan struct{}, runs)}
	s.record = &limitsRecord{Runs: runs}
	uri, entries := s.startServers(topology)
	dialer := proxyDialer{}
	for i, node := range entries {
		s.networks = append(s.networks, newLossyProxy(t, node.Addr(), seed, uint64(i)))
		dialer[node.Addr()] = s.networks[i].proxy.Addr()
	}
	direct := mongotest.Connect(t, uri, longSelectionTimeout, flowClientOptions())
	proxied := mongotest.Connect(t, uri, flowClientOptions(), options.Client().SetDialer(dialer))
	s.record.Server = serverVersion(t, direct)
	s.openQueue("", direct, proxied, topology == "sharded")
	s.split = newSplitWorkload(s, direct, proxied, topology == "sharded")
	for i := range runs {
		s.runs = append(s.runs, s.plan(i))
	}
	proxies, err := json.Marshal(dialer)
	require.NoError(t, err)
	s.fleet = startFlowFleet(t, uri, s.journal, envLimitsProxies+"="+string(proxies))
	return s
}

func (s *limitsScenario) openQueue(queue string, direct, proxied *mongo.Client, isSharded bool) {
	s.checker, s.caller = s.newEngine(direct, queue), s.newEngine(proxied, queue)
	s.job = flow.Register[limitedInput, bool](s.caller, limitedWorkflow, nil)
	ctx, cancel := context.WithTimeout(s.t.Context(), mongotest.Timeout)
	defer cancel()
	require.NoError(s.t, s.checker.Setup(ctx))
	if isSharded {
		require.NoError(s.t, s.checker.Shard(ctx))
	}
}

func (s *limitsScenario) newEngine(client *mongo.Client, queue string) *flow.Engine {
	e, err := newLimitsEngine(client, queue)
	require.NoError(s.t, err)
	return e
}

// startServers returns the nodes to which clients connect.
func (s *limitsScenario) startServers(topology string) (uri string, entries []*mongotest.Node) {
	if topology == "replicaset" {
		set := mongotest.Start(s.t, mongotest.Options{ReplicaSet: true, Nodes: 3})
		s.record.Topology, s.nextVictim = setOfThree, func() *mongotest.Node { waitAllHealthy(s.t, set); return set.Primary() }
		return set.URI(), set.Nodes()
	}
	other := &flowScenario{t: s.t, record: &flowRecord{}}
	entry := other.startServers(topology)
	s.t.Cleanup(other.servers[0].Kill) // skips the check for open cursors, which killed workers leave behind
	s.record.Topology = other.record.Topology
	s.nextVictim = func() *mongotest.Node { return other.servers[s.record.ServerKills%len(other.servers)] }
	return entry.URI(), []*mongotest.Node{entry}
}

func (s *limitsScenario) plan(i int) limitedRun {
	r := limitedRun{id: flowRunID(i), limitedInput: limitedInput{Priority: s.rnd.IntN(3) - 1, Works: 1}}
	key := i % limitedKeys
	switch {
	case i%runsPerRound == runsPerRound/2+1:
		r.Asks = askRate + 5
	case i%runsPerRound == 3: // its small costs add up to about twice the rate, and one cost exceeds the whole rate
		r.Asks = 4 * askRate / maxSmallCost
		r.AskCosts = s.pickCosts(r.Asks, maxSmallCost)
		r.AskCosts[s.rnd.IntN(r.Asks)] = s.pickOversizedCost(askRate)
	case i > 3 && s.rnd.IntN(15) == 0: // the runs before it have no costs
		r.Asks, r.AskCosts = 1, s.pickCosts(1, maxSmallCost)
	}
	if n := s.rnd.IntN(20); n == 0 {
		r.Works = 3
	} else if n >= 7 && i >= openingRuns && i%10 != 0 {
		r.Works = 0
	}
	switch {
	case i == 0: // starts alone, and uses up the rate in one activation
		r.Asks, r.Priority = askRate+5, 2
	case i == 1: // the first kill interrupts it, so that it is repeated
		r.Asks, r.Priority, r.HeldLimit = 1, 2, askLimit
	case i == 2: // it is still executing during the first outage
		r.Works, r.Priority, r.HeldLimit = 1, 2, workLimit
	case i < openingRuns: // both quotas of runLimit hold some of these back
		key = i % (openingRuns * 9 / 10 / keyConcurrency)
	case s.rnd.IntN(6) == 0: // a few keys often have more runs than slots
		key %= 8
	}
	r.Key = fmt.Sprint("tenant ", key)
	if n := i - openingRuns; n >= 0 && n%10 == 0 {
		kind := s.rnd.IntN(8)
		if n < 80 { // the smallest size has each kind
			kind = n / 10
		}
		r.control, r.isWorking, r.isDeleted = []string{cancelRun, terminateRun}[kind%2], kind&2 != 0, kind&4 != 0
	}
	r.IsNeverStopped = r.control == ""
	return r
}

// pickCosts returns n costs from 0 to highest.
func (s *limitsScenario) pickCosts(n, highest int) (costs []int) {
	for range n {
		costs = append(costs, s.rnd.IntN(highest+1))
	}
	return costs
}

func (s *limitsScenario) pickOversizedCost(rate int) int { return rate + 1 + s.rnd.IntN(10*rate) }

func (s *limitsScenario) run(rates faultRates) {
	began := time.Now()
	hasReachedRate := s.reachRate()
	for _, n := range s.networks {
		n.start(rates)
	}
	hasEnded := hasReachedRate && s.runWithFaults()
	for _, n := range s.networks {
		n.stop()
		replies := n.proxy.Replies()
		s.record.LostReplies += replies.Cut + replies.Dropped
	}
	if hasEnded {
		s.awaitIdle()
		s.split.queue.awaitIdle()
	}
	s.fleet.killAll()
	s.record.Seconds = time.Since(began).Seconds()
	s.check()
}

// runWithFaults injects each fault once a certain number of runs have ended, so that it hits work in progress on a machine of
// any speed. It reports whether all runs have ended.
func (s *limitsScenario) runWithFaults() bool {
	ctx, cancel := context.WithCancel(s.t.Context())
	var callers sync.WaitGroup
	defer callers.Wait()
	defer s.split.callers.Wait()
	defer cancel()
	began := time.Now()
	callers.Go(func() { s.feed(ctx, s.runs[:openingRuns]) })
	if !s.awaitFullQuotas() { // the gate keeps these slots taken
		return false
	}
	s.split.begin(ctx)
	if !s.poll("records before the first kill", s.split.sampleRecords) {
		return false
	}
	callers.Go(func() { s.feed(ctx, s.runs[openingRuns:]) })
	s.openGate(openingGate)
	rounds := max(len(s.runs)/runsPerRound, 1)
	for round := range rounds {
		size := (round+1)*len(s.runs)/rounds - round*len(s.runs)/rounds
		before := size/4 + s.rnd.IntN(size/4)
		if !s.awaitEnds(before) {
			return false
		}
		if round == 0 {
			if _, ok := mongotest.TryReceive(s.t, s.journal.firstReturn(callID{s.runs[1].id, askLimit}).opened, "the held attempt"); !ok {
				return false
			}
			s.killWorker(s.runs[1].id)
		}
		if s.killWorker(""); round%10 == 0 {
			s.killServer()
			s.openGate(faultGate)
		}
		if !s.awaitEnds(size - before) {
			return false
		}
		s.t.Logf("round %d of %d ended after %v", round+1, rounds, time.Since(began).Round(time.Second))
	}
	return s.split.end(ctx)
}

// reachRate starts the first run, whose steps should use up the rate within one period. Cold or slow workers may take longer, so
// it adds such a run whenever the rate is unused again, until the journal shows the peak. These runs have no costs, so that an
// excess of one start shows.
func (s *limitsScenario) reachRate() bool {
	first, started := s.runs[0], 1
	spare := limitedInput{Key: spareKey, Asks: first.Asks, IsNeverStopped: true}
	s.start(s.t.Context(), first)
	return s.poll("the rate to be reached", func(ctx context.Context) bool {
		attempts := s.journal.timedAttempts()
		if usageOf(attempts).asks.use >= askRate {
			return true
		}
		if countSteps(attempts, askLimit) == started*first.Asks && s.isRateUnused(ctx) {
			s.start(ctx, limitedRun{id: fmt.Sprint(spareKey, started), limitedInput: spare})
			started++
		}
		return false
	})
}

func (s *limitsScenario) isRateUnused(ctx context.Context) bool {
	all, err := s.checker.LimitStats(ctx)
	return err == nil && slices.ContainsFunc(all, func(l flow.LimitStats) bool { return l.Name == askLimit && l.Starts+l.Waiting == 0 })
}

// awaitFullQuotas waits until as many planned runs have begun as there are slots, and steps with a lease have filled workLimit.
func (s *limitsScenario) awaitFullQuotas() bool {
	return s.poll("the quotas to be reached", func(context.Context) bool {
		now := time.Now().UnixNano()
		attempts, runs := s.journal.timedAttempts(), map[string]bool{}
		for i, a := range attempts {
			attempts[i].Ended = cmp.Or(a.Ended, now)
			if a.Key != spareKey {
				runs[a.Run] = true
			}
		}
		return len(runs) >= runConcurrency && usageOf(attempts).works.use >= workConcurrency
	})
}

func countSteps(attempts []timedAttempt, limit string) int {
	steps := map[callID]bool{}
	for _, a := range attempts {
		if a.Limit == limit {
			steps[callID{a.Run, a.Step}] = true
		}
	}
	return len(steps)
}

func (s *limitsScenario) poll(subject string, isDone func(context.Context) bool) bool {
	ctx, cancel := context.WithTimeout(s.t.Context(), mongotest.Timeout)
	defer cancel()
	for wait.For(ctx, 50*time.Millisecond) {
		if isDone(ctx) {
			return true
		}
	}
	s.t.Errorf("timed out waiting for %s", subject)
	return false
}

func (s *limitsScenario) awaitEnds(n int) bool {
	for range n {
		if _, ok := mongotest.TryReceive(s.t, s.ended, "another run to end"); !ok {
			return false
		}
	}
	return true
}

func (s *limitsScenario) openGate(gate string) {
	s.openGates = append(s.openGates, gate)
	for _, p := range s.fleet.processes {
		p.release(gate)
	}
}

// killWorker kills the process of a random attempt in progress, or any process if there is none. An empty run means any run.
func (s *limitsScenario) killWorker(run string) {
	victim := s.fleet.processes[s.rnd.IntN(len(s.fleet.processes))]
	isSpared := func(a timedAttempt) bool { return a.Ended != 0 || run != "" && a.Run != run }
	if open := slices.DeleteFunc(s.journal.timedAttempts(), isSpared); len(open) > 0 {
		pid := open[s.rnd.IntN(len(open))].Process
		victim = s.fleet.processes[slices.IndexFunc(s.fleet.processes[:], func(p *flowProcess) bool { return p.PID == pid })]
	}
	s.fleet.kill(victim)
	s.fleet.start(victim.slot)
	for _, gate := range s.openGates {
		s.fleet.processes[victim.slot].release(gate)
	}
	s.record.WorkerKills++
}

// killServer restarts a member of a replica set only after another has been elected.
func (s *limitsScenario) killServer() {
	victim := s.nextVictim()
	if victim.Kill(); s.record.Topology == setOfThree {
		s.poll("a new primary", func(ctx context.Context) bool { _, err := s.checker.Store().Stats(ctx); return err == nil })
	}
	victim.Restart()
	s.record.ServerKills++
}

// feed starts the runs in order, and keeps at most maxOpenRuns of them unfinished.
func (s *limitsScenario) feed(ctx context.Context, runs []limitedRun) {
	var callers sync.WaitGroup
	defer callers.Wait()
	open := make(chan struct{}, maxOpenRuns)
	for _, r := range runs {
		open <- struct{}{}
		callers.Go(func() {
			defer func() { <-open }()
			if r.id != s.runs[0].id {
				s.start(ctx, r)
			}
			if r.control == "" {
				s.await(ctx, callID{run: r.id})
			} else {
				s.control(ctx, r)
			}
			s.ended <- struct{}{}
		})
	}
}

func (s *limitsScenario) await(ctx context.Context, id callID) {
	select {
	case <-s.journal.firstReturn(id).opened:
	case <-ctx.Done():
	}
}

func (s *limitsScenario) start(ctx context.Context, r limitedRun) {
	opts := flow.StartOptions{Ticket: flow.Ticket{Limit: runLimit, Key: r.Key, Priority: r.Priority}}
	s.retry(ctx, nil, func() error { _, err := s.job.Start(ctx, r.id, r.limitedInput, opts); return err })
}

func (s *limitsScenario) control(ctx context.Context, r limitedRun) {
	if r.isWorking {
		s.await(ctx, callID{r.id, workLimit})
	}
	s.retry(ctx, flow.ErrFinished, func() error {
		if r.control == cancelRun {
			return s.caller.Cancel(ctx, r.id)
		}
		return s.caller.Terminate(ctx, r.id, "at random")
	})
	if !r.isDeleted {
		return
	}
	var wasRefused bool
	s.retry(ctx, mongostore.ErrNotFound, func() error {
		err := s.caller.Delete(ctx, r.id)
		wasRefused = wasRefused || r.control == terminateRun && errors.Is(err, mongostore.ErrConflict)
		return err
	})
	if wasRefused {
		s.refusals.Add(1)
	}
}

// retry repeats a call until it succeeds, or returns the accepted error or one that no fault explains.
func (s *limitsScenario) retry(ctx context.Context, accepted error, call func() error) {
	unexplained := []error{mongostore.ErrNotFound, mongostore.ErrExists, mongostore.ErrInvalid, mongostore.ErrDamaged}
	for err := call(); err != nil && !errors.Is(err, accepted) && wait.For(ctx, 50*time.Millisecond); err = call() {
		if slices.ContainsFunc(unexplained, func(target error) bool { return errors.Is(err, target) }) {
			s.t.Errorf("a caller got: %v", err)
			return
		}
	}
}

// awaitIdle waits for the final commits and passes. The checks report whatever is left if it times out.
func (s *limitsScenario) awaitIdle() {
	s.poll("the queue and its limits to be idle", func(ctx context.Context) bool {
		if stats, err := s.checker.Store().Stats(ctx); err != nil || stats.Pending > 0 {
			return false
		}
		all, err := s.checker.LimitStats(ctx)
		return err == nil && !slices.ContainsFunc(all, func(l flow.LimitStats) bool { return l.Holders+l.Waiting > 0 })
	})
}
