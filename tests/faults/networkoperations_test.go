package faults_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestAllOperationsOnLossyNetwork runs random operations of both stores while about one message in five is
// dropped, cut off, delayed or duplicated. Each operation is retried until it succeeds, and must leave the
// same state as a single successful call.
func TestAllOperationsOnLossyNetwork(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := mongotest.Seed(t)
	clusters := make([]*mongotest.Cluster, 0, len(topologies))
	for _, topology := range topologies {
		clusters = append(clusters, mongotest.Start(t, topology.opts))
	}
	ctx, stop := context.WithTimeout(t.Context(), faultDuration(t))
	defer stop()
	var workers sync.WaitGroup
	var rows []*faultRecord
	var scenes [][]*fixture
	for k, topology := range topologies {
		cluster := clusters[k]
		startWorkers := func(store string, ops []operation) {
			r := &faultRecord{Kind: "network", Fault: "every operation: messages dropped, cut off, delayed or duplicated", Topology: topology.name, Store: store}
			var mine []*fixture
			for i := range 8 {
				s := newFixture(t, cluster, fmt.Sprintf("%s_%d", store, i), options.Client().SetRetryWrites(i%2 == 0).SetRetryReads(i%4 < 2))
				mine = append(mine, s)
				rnd := rand.New(rand.NewPCG(seed, uint64(len(rows)*100+i)))
				workers.Go(func() {
					successes := map[string]string{}
					for !t.Failed() && (ctx.Err() == nil || countFaults(s.proxy) == 0) {
						(&lossyCase{fixture: s, op: ops[rnd.IntN(len(ops))], record: r, rnd: rnd, expectedStates: successes}).run()
					}
				})
			}
			rows, scenes = append(rows, r), append(scenes, mine)
		}
		startWorkers("executions", executionOperations())
		if topology.opts.ReplicaSet {
			startWorkers("outbox", outboxOperations)
		}
	}
	workers.Wait()
	for i, r := range rows {
		for _, s := range scenes[i] {
			r.addNetworkFaults(s.proxy)
		}
		reportAndCheck(t, r)
	}
}

// lossyCase runs one operation under network faults.
type lossyCase struct {
	*fixture
	op     operation
	record *faultRecord

	expectedStates map[string]string // database state after one successful call, by operation name

	faultsStopped atomic.Bool // the proxy forwards all messages, and still tracks the replies to delayed commands
	wasDuplicated atomic.Bool // the proxy has sent an update twice, and the client got only the second reply

	mu       sync.Mutex
	rnd      *rand.Rand
	inFlight map[string]bool // delayed commands that the server has not answered yet
}

func (s *lossyCase) randIntN(n int) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rnd.IntN(n)
}

// startFaults makes the proxy inject random faults.
func (s *lossyCase) startFaults() {
	s.inFlight = map[string]bool{}
	name := func(m *mongotest.Message) string { return fmt.Sprintf("%s %d", m.Command, m.N) }
	late := func(m *mongotest.Message, action mongotest.Action) mongotest.Action {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.inFlight[name(m)] = true
		return action
	}
	s.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		switch n := s.randIntN(1000); {
		case s.faultsStopped.Load():
		case n < 40:
			return mongotest.Cut
		case n < 80:
			release := make(chan struct{})
			time.AfterFunc(time.Duration(s.randIntN(300))*time.Millisecond, func() { close(release) })
			return late(m, mongotest.Strand(release))
		case n < 90:
			return mongotest.Drop
		case n < 120:
			return late(m, mongotest.Delay(time.Duration(s.randIntN(50))*time.Millisecond))
		case n < 170 && !inTransaction(m) && !s.op.noDuplicates:
			if isRetryable := !m.Request.Lookup("txnNumber").IsZero(); m.Command == "update" && !isRetryable {
				s.wasDuplicated.Store(true)
			}
			return mongotest.Twice
		}
		return mongotest.Pass
	})
	s.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		s.mu.Lock()
		delete(s.inFlight, name(m))
		s.mu.Unlock()
		switch n := s.randIntN(1000); {
		case s.faultsStopped.Load():
		case n < 80:
			s.wasDuplicated.Store(false)
			return mongotest.Cut
		case n < 90:
			s.wasDuplicated.Store(false)
			return mongotest.Drop
		case n < 120:
			return mongotest.Delay(time.Duration(s.randIntN(50)) * time.Millisecond)
		}
		return mongotest.Pass
	})
}

// awaitInFlight waits for the server to answer all delayed commands.
func (s *lossyCase) awaitInFlight() {
	s.eventually(retryTimeout, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return len(s.inFlight) == 0
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.inFlight) // a command without a reply must not delay every later call
}

func (s *lossyCase) errorf(format string, args ...any) {
	s.t.Errorf("%s: %s", s.op.name, fmt.Sprintf(format, args...))
}

// expectedState returns the database state after one call without faults.
func (s *lossyCase) expectedState() string {
	if state, there := s.expectedStates[s.op.name]; there {
		return state
	}
	ctx, cancel := context.WithTimeout(context.Background(), retryTimeout)
	defer cancel()
	s.must(s.reset(s.op)(ctx))
	s.op.runRepairs(s.fixture)
	s.expectedStates[s.op.name] = s.state(s.op)
	return s.expectedStates[s.op.name]
}

// run retries the operation until it succeeds, and checks the resulting state.
func (s *lossyCase) run() {
	success := s.expectedState()
	do := s.reset(s.op)
	before := s.state(s.op)
	s.startFaults()
	defer func() { s.proxy.OnRequest(nil); s.proxy.OnReply(nil) }()
	var errs []error
	unknown := false
	for try := 0; ; try++ {
		if try == 8 {
			s.faultsStopped.Store(true)
			s.awaitInFlight()
		}
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		if try >= 8 {
			ctx, cancel = context.WithTimeout(context.Background(), 30*time.Second)
		}
		err := do(ctx)
		cancel()
		// For a second copy, ErrLeaseLost is the true result. The final state shows whether the first copy was applied once.
		if err == nil || s.op.erasesToken && s.wasDuplicated.Load() && errors.Is(err, mongostore.ErrLeaseLost) {
			break
		}
		errs = append(errs, err)
		switch {
		case errors.Is(err, mongostore.ErrUnknownOutcome):
			if !unknown {
				atomic.AddInt64(&s.record.Unknown, 1)
			}
			unknown = true
		case s.op.definiteErrors && !unknown:
			s.awaitInFlight()
			if got := s.state(s.op); got != before {
				atomic.AddInt64(&s.record.Wrong, 1)
				s.errorf("call failed with %v, but changed the stored state:\n%s", err, diffLines(got, before))
				return
			}
		}
		if unknown && s.op.noRetry {
			break
		}
		if try > 8 {
			s.errorf("all attempts failed: %v", errors.Join(errs...))
			return
		}
	}
	atomic.AddInt64(&s.record.Acknowledged, 1)
	if unknown {
		atomic.AddInt64(&s.record.Resolved, 1)
	}
	s.awaitInFlight()
	s.op.runRepairs(s.fixture)
	got := s.state(s.op)
	if got == success || unknown && s.op.noRetry && got == before {
		return
	}
	if len(errs) == 0 {
		atomic.AddInt64(&s.record.Lost, 1)
	} else {
		atomic.AddInt64(&s.record.Doubled, 1)
	}
	s.errorf("wrong state after errors %v:\n%s", errors.Join(errs...), diffLines(got, success))
}
