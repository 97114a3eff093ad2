package mongox

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
)

// A NAT can forget all idle connections of a pool at once. The driver closes such a connection only when a command on it
// times out, so each one would cost a timeout. After the first timeout, a Pool therefore checks the client's idle connections
// with rounds of pings. The driver closes the connection of each ping that is cancelled without a reply.

const (
	// minPingsPerRound is the size of the first round. A single ping would miss the dead connections of
	// other routers, and those below a live one in the driver's stack.
	minPingsPerRound = 8
	maxPingsPerRound = 64
	// maxCheckRounds divides the timeout of a command among the rounds, so by default a ping has a second.
	maxCheckRounds = 10
)

// connectionCheck runs at most one check at a time.
type connectionCheck struct {
	mu          sync.Mutex
	cancel      context.CancelFunc // nil unless a check is running
	ended       chan struct{}
	pausedUntil time.Time
}

// WithOpTimeout is like the function [WithOpTimeout]. If the command uses up its time, it also starts a check.
func (p *Pool) WithOpTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := WithOpTimeout(ctx, d)
	began := time.Now()
	return ctx, func() {
		deadline, _ := ctx.Deadline()
		took := time.Since(began)
		if took >= d/maxCheckRounds && isNearlyAll(took, deadline.Sub(began)) { // a deadline shorter than a ping's proves nothing
			p.startConnectionCheck(d)
		}
		cancel()
	}
}

// startConnectionCheck does nothing during a check, or for opTimeout after one. On an overloaded server commands time out all the time,
// and must not cause a ping each.
func (p *Pool) startConnectionCheck(opTimeout time.Duration) {
	client := p.client.Value()
	s := &p.connectionCheck
	s.mu.Lock()
	defer s.mu.Unlock()
	if client == nil || s.cancel != nil || time.Now().Before(s.pausedUntil) {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	s.cancel = cancel
	s.ended = make(chan struct{})
	go func() {
		defer cancel()
		checkConnections(ctx, client, opTimeout/maxCheckRounds)
		s.mu.Lock()
		defer s.mu.Unlock()
		if ctx.Err() == nil {
			s.pausedUntil = time.Now().Add(opTimeout)
		}
		s.cancel = nil
		close(s.ended)
	}()
}

// StopConnectionCheck ends a running check, and waits for its goroutines or the end of ctx. The next timeout starts another check.
func (p *Pool) StopConnectionCheck(ctx context.Context) error {
	s := &p.connectionCheck
	s.mu.Lock()
	cancel := s.cancel
	ended := s.ended
	s.mu.Unlock()
	if cancel == nil {
		return nil
	}
	cancel()
	select {
	case <-ended:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// checkConnections sends rounds of pings for as long as they find dead connections. A round has twice as many pings as the one
// before has found, so that the occasional late reply of a slow server does not enlarge it.
func checkConnections(ctx context.Context, client *mongo.Client, pingTimeout time.Duration) {
	pings := minPingsPerRound
	for range maxCheckRounds {
		closed, hasIdle := closeSilentConnections(ctx, client, pings, pingTimeout)
		if closed == 0 || !hasIdle || ctx.Err() != nil {
			return
		}
		pings = min(max(2*closed, minPingsPerRound), maxPingsPerRound)
	}
}

// closeSilentConnections sends concurrent pings, and returns how many got no reply. hasIdle is false if a ping got no connection,
// as in an overload or an outage. The pool then has no idle connection that could be dead.
func closeSilentConnections(ctx context.Context, client *mongo.Client, pings int, timeout time.Duration) (closed int, hasIdle bool) {
	// After a deadline, unlike a cancellation, the driver would go on waiting for the reply in the background.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(timeout, cancel).Stop()
	var silent, notSent atomic.Int64
	var calls sync.WaitGroup
	for range pings {
		calls.Go(func() {
			err := client.Ping(ctx, readpref.Primary())
			if IsNotSent(err) {
				notSent.Add(1)
			} else if err != nil && ctx.Err() != nil {
				silent.Add(1)
			}
		})
	}
	calls.Wait()
	return int(silent.Load()), notSent.Load() == 0
}
