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
// with rounds of pings. The driver closes the connection of each ping that times out.

const (
	// pingsPerRound is more than one, because a single ping would miss the dead connections of other routers, and those below a
	// live one in the driver's stack.
	pingsPerRound = 16
	// maxCheckRounds suffices for the driver's default pool of 100 connections.
	maxCheckRounds = 7
	// maxCheckPasses ends the check on a network that keeps losing some pings.
	maxCheckPasses = 10
)

func roundDuration(opTimeout time.Duration) time.Duration { return opTimeout / 10 }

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
		if took >= roundDuration(d) && isNearlyAll(took, deadline.Sub(began)) { // a deadline shorter than a round proves nothing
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
		checkConnections(ctx, client, opTimeout)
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

// checkConnections starts over if a pass of rounds has found both dead and live connections. The driver avoids a router on which pings
// are waiting, so one pass can miss most of the dead connections to that router.
func checkConnections(ctx context.Context, client *mongo.Client, opTimeout time.Duration) {
	for range maxCheckPasses {
		var seen pingResults
		sendRounds(ctx, client, opTimeout, &seen)
		if !seen.timeout.Load() || !seen.timelyReply.Load() || seen.lateReply.Load() || ctx.Err() != nil {
			return
		}
	}
}

// pingResults records which results have occurred. A reply is late if it comes after its round has ended.
type pingResults struct{ timelyReply, lateReply, timeout atomic.Bool }

func (r *pingResults) record(err error, isLate bool) {
	switch {
	case err == nil && isLate:
		r.lateReply.Store(true)
	case err == nil:
		r.timelyReply.Store(true)
	case mongo.IsTimeout(err) && !IsNotSent(err):
		r.timeout.Store(true)
	}
}

// sendRounds sends rounds of pings until a round is answered in time. A ping holds its dead connection until it times out, so
// neither the next round nor a caller gets that connection. It has the timeout of any command, so that a slow server loses no connection.
//
// A late reply also ends the rounds. The server is then slow or the pool is busy, and more pings would add to the load.
func sendRounds(ctx context.Context, client *mongo.Client, opTimeout time.Duration, seen *pingResults) {
	var pings sync.WaitGroup
	defer pings.Wait()
	for range maxCheckRounds {
		round, endRound := context.WithTimeout(ctx, roundDuration(opTimeout))
		var ended atomic.Int64
		for range pingsPerRound {
			pings.Go(func() {
				ctx, cancel := context.WithTimeout(ctx, opTimeout)
				defer cancel()
				err := client.Ping(ctx, readpref.Primary())
				seen.record(err, round.Err() != nil)
				if ended.Add(1) == pingsPerRound {
					endRound()
				}
			})
		}
		<-round.Done()
		endRound()
		if ended.Load() == pingsPerRound || seen.lateReply.Load() || ctx.Err() != nil {
			return
		}
	}
}
