package faults_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// cancelPoint is the point in a command's round trip at which ctx is cancelled.
type cancelPoint int

const (
	beforeSend   cancelPoint = iota
	whileHeld                // the proxy holds the request and forwards it after the call has returned
	replyDropped             // the server has replied, and the proxy drops the reply
	afterReply               // the client has read the reply
	duringOutage             // the proxy drops this and later requests until the call returns
	numCancelPoints
)

func (m cancelPoint) String() string {
	return [...]string{"before sending", "request held", "reply dropped", "after the reply", "during an outage"}[m]
}

// maxReturnDelay is how long a call may run after cancellation: two seconds to resolve the outcome of a
// write, plus slack for a busy machine. Time in which the process gets no CPU does not count.
const maxReturnDelay = 3500 * time.Millisecond

// TestCancelledAtEachCommand cancels ctx at every cancelPoint of every command of every operation.
func TestCancelledAtEachCommand(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	var sweeps sync.WaitGroup // the sweeps mostly wait, so they run concurrently
	for _, topology := range topologies {
		cluster := mongotest.Start(t, topology.opts)
		startSweep := func(store string, workers int, ops []operation) {
			r := &faultRecord{Kind: "cancel", Fault: "ctx cancelled at each command", Topology: topology.name, Store: store}
			sweeps.Go(func() { cancelAllOperations(t, cluster, r, workers, ops) })
		}
		startSweep("executions", 8, executionOperations())
		if topology.opts.ReplicaSet {
			startSweep("outbox", 32, outboxOperations)
		}
	}
	sweeps.Wait()
}

// cancelAllOperations tests every operation at every cancelPoint, using n concurrent workers.
func cancelAllOperations(t *testing.T, cluster *mongotest.Cluster, r *faultRecord, n int, ops []operation) {
	t.Helper()
	todo := make(chan func(s *fixture), len(ops)*int(numCancelPoints))
	for m := numCancelPoints - 1; m >= 0; m-- { // slowest cancel points first
		for _, op := range ops {
			todo <- func(s *fixture) { (&cancelCase{fixture: s, op: op, record: r}).cancelEachCommand(m) }
		}
	}
	close(todo)
	var workers sync.WaitGroup
	for i := range n {
		workers.Go(func() {
			s := newFixture(t, cluster, fmt.Sprintf("%s_%d", r.Store, i))
			for do := range todo {
				do(s)
			}
			if r.Store == "outbox" && !s.eventually(15*time.Second, func() bool { return len(s.openTransactions()) == 0 }) {
				t.Errorf("%s: a transaction is still open on the server", s.name)
			}
		})
	}
	workers.Wait()
	reportAndCheck(t, r)
}

// cancelCase tests one operation at one cancelPoint.
type cancelCase struct {
	*fixture
	op           operation
	record       *faultRecord
	successState string // database state after one successful call
}

func (c *cancelCase) cancelEachCommand(m cancelPoint) {
	commands := c.runBaseline()
	for i := range commands {
		c.cancelCommand(i, m)
	}
}

// runBaseline runs the operation without faults, saves the resulting state and returns the number of commands
// sent.
func (c *cancelCase) runBaseline() (commands int64) {
	do := c.reset(c.op)
	before := c.proxy.Requests().Passed
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute) // on an overloaded machine, index builds exceed OpTimeout
	defer cancel()
	c.must(do(ctx))
	commands = int64(c.proxy.Requests().Passed - before)
	c.op.runRepairs(c.fixture)
	c.successState = c.state(c.op)
	return commands
}

func (c *cancelCase) errorf(i int64, m cancelPoint, format string, args ...any) {
	c.t.Errorf("%s, command %d, %s: %s", c.op.name, i, m, fmt.Sprintf(format, args...))
}

// cancelCommand cancels the operation at point m of its i-th command and checks the result.
func (c *cancelCase) cancelCommand(i int64, m cancelPoint) {
	do := c.reset(c.op)
	before := c.state(c.op)
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var at atomic.Int64      // when ctx was cancelled
	var overdue atomic.Value // a channel that is closed maxReturnDelay after the cancellation
	timing, stopTiming := context.WithCancel(context.Background())
	defer stopTiming()
	cancelNow := func() {
		at.CompareAndSwap(0, time.Now().UnixNano())
		cancel()
		overdue.Store(afterScheduled(timing, maxReturnDelay))
	}
	removeHooks := c.installHooks(i, m, cancelNow)
	err := do(ctx)
	took := time.Since(time.Unix(0, at.Load()))
	limit, _ := overdue.Load().(<-chan struct{})
	returnedLate := isClosed(limit)
	removeHooks()
	switch {
	case at.Load() == 0 && i > 0 && err == nil:
		return // the baseline run needed more commands because the machine was busy
	case at.Load() == 0:
		c.errorf(i, m, "command was never reached: %v", err)
		return
	}
	atomic.AddInt64(&c.record.Injected, 1)
	if returnedLate {
		c.errorf(i, m, "returned %s after the cancellation: %v", took.Round(time.Millisecond), err)
	}
	if !c.eventually(cleanupTimeout, func() bool { return c.proxied.NumberSessionsInProgress() == 0 }) {
		c.errorf(i, m, "%d sessions leaked", c.proxied.NumberSessionsInProgress())
	}
	if len(c.op.collections) > 0 {
		c.checkTransactionsAborted(i, m)
	}
	c.checkOutcome(i, m, err, before, do)
}

// cleanupTimeout is well below the minute after which the server aborts a transaction by default.
const cleanupTimeout = 10 * time.Second

// checkTransactionsAborted checks that the client sent an abort for every open transaction. Only the server
// can end a transaction whose first command arrives after the abort on another connection, or whose client
// was cut off.
func (c *cancelCase) checkTransactionsAborted(i int64, m cancelPoint) {
	none := func() bool {
		return !slices.ContainsFunc(c.openTransactions(), func(id string) bool { _, sent := c.aborted.Load(id); return !sent })
	}
	within := cleanupTimeout
	if m == duringOutage {
		within = time.Second // open transactions are tolerated in this case
	}
	if c.eventually(within, none) {
		return
	}
	if m != duringOutage {
		c.errorf(i, m, "an open transaction was not aborted")
	}
	for _, id := range c.openTransactions() {
		c.aborted.Store(id, true) // do not report it again in later cases
	}
}

// eventually polls done until it returns true or the timeout passes. The server does not signal the end of a
// session or transaction.
func (s *fixture) eventually(within time.Duration, done func() bool) bool {
	for end := time.Now().Add(within); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		if done() {
			return true
		}
	}
	return done()
}

// checkOutcome compares the call's result with the stored data, and retries the call if it failed.
func (c *cancelCase) checkOutcome(i int64, m cancelPoint, err error, before string, do call) {
	unknown := errors.Is(err, mongostore.ErrUnknownOutcome)
	switch {
	case err == nil:
		atomic.AddInt64(&c.record.Acknowledged, 1)
		c.op.runRepairs(c.fixture)
		if got := c.state(c.op); got != c.successState {
			atomic.AddInt64(&c.record.Lost, 1)
			c.errorf(i, m, "call succeeded, but the stored state is wrong:\n%s", diffLines(got, c.successState))
		}
		return
	case unknown:
		atomic.AddInt64(&c.record.Unknown, 1)
	case !errors.Is(err, context.Canceled):
		c.errorf(i, m, "error does not wrap context.Canceled: %v", err)
	case c.op.definiteErrors && !c.hasState(before):
		atomic.AddInt64(&c.record.Wrong, 1)
		c.errorf(i, m, "call failed with %v, but changed the stored state:\n%s", err, diffLines(c.state(c.op), before))
	}
	if unknown && c.op.noRetry {
		atomic.AddInt64(&c.record.Resolved, 1)
		if got := c.state(c.op); got != c.successState && got != before {
			atomic.AddInt64(&c.record.Doubled, 1)
			c.errorf(i, m, "state matches neither zero nor one application of the call:\n%s", diffLines(got, before))
		}
		return
	}
	retryCtx, cancel := context.WithTimeout(context.Background(), mongotest.Timeout)
	defer cancel()
	if err := do(retryCtx); err != nil {
		c.errorf(i, m, "retry failed: %v", err)
		return
	}
	atomic.AddInt64(&c.record.Acknowledged, 1)
	if unknown {
		atomic.AddInt64(&c.record.Resolved, 1)
	}
	c.op.runRepairs(c.fixture)
	if got := c.state(c.op); got != c.successState {
		atomic.AddInt64(&c.record.Doubled, 1)
		c.errorf(i, m, "wrong state after error %v and a retry:\n%s", err, diffLines(got, c.successState))
	}
}

func (c *cancelCase) hasState(before string) bool { return c.state(c.op) == before }

// installHooks arranges for cancel to be called at point m of the i-th command. The returned function waits
// for a held command to reach the server and removes the hooks.
func (c *cancelCase) installHooks(i int64, m cancelPoint, cancel func()) (removeHooks func()) {
	var n atomic.Int64
	hit := func() bool { return n.Add(1) == i+1 }
	release, arrived := make(chan struct{}), make(chan struct{})
	var late atomic.Pointer[mongotest.Message]
	count := func() {
		if hit() {
			cancel()
		}
	}
	switch m {
	case beforeSend:
		c.onStart.Store(&count)
	case afterReply:
		c.onEnd.Store(&count)
	case replyDropped:
		c.proxy.OnReply(func(*mongotest.Message) mongotest.Action {
			if hit() {
				cancel()
				return mongotest.Drop
			}
			return mongotest.Pass
		})
	case whileHeld:
		c.proxy.OnRequest(func(msg *mongotest.Message) mongotest.Action {
			if hit() {
				late.Store(msg)
				cancel()
				return mongotest.Hold(release)
			}
			return mongotest.Pass
		})
		c.proxy.OnReply(func(msg *mongotest.Message) mongotest.Action {
			if l := late.Load(); l != nil && l.Command == msg.Command && l.N == msg.N {
				close(arrived)
			}
			return mongotest.Pass
		})
	default:
		c.proxy.OnRequest(func(msg *mongotest.Message) mongotest.Action {
			switch now := n.Add(1); {
			case now == i+1:
				cancel()
			case now <= i, msg.Command == "abortTransaction":
				return mongotest.Pass
			}
			return mongotest.Drop
		})
	}
	return func() {
		close(release)
		if m == whileHeld && late.Load() != nil {
			select {
			case <-arrived:
			case <-time.After(mongotest.Timeout):
				c.errorf(i, m, "the server did not answer the held command")
			}
		}
		c.proxy.OnRequest(nil)
		c.proxy.OnReply(nil)
		c.onStart.Store(nil)
		c.onEnd.Store(nil)
	}
}

// diffLines returns the lines that occur in only one of got and want.
func diffLines(got, want string) string {
	var out []string
	only := func(a, b, mark string) {
		there := map[string]bool{}
		for _, line := range strings.Split(b, "\n") {
			there[line] = true
		}
		for _, line := range strings.Split(a, "\n") {
			if !there[line] {
				out = append(out, mark+line)
			}
		}
	}
	only(got, want, "got  ")
	only(want, got, "want ")
	return strings.Join(out, "\n")
}
