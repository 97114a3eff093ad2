package batch

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// errBatchExpired marks the error of a batch that had no effect because its own time ran out.
var errBatchExpired = errors.New("the command that concurrent calls share timed out")

func (g *Group[Request, Value]) sendBatch() {
	wait.GrowStack()
	// Let runnable callers join the batch, such as those whose previous batch has just returned.
	wait.ForBurst(g.QueueLen, maxBatchSize)
	ctx, calls, overdueAfter := g.takeBatch()
	if len(calls) == 0 {
		return
	}
	defer calls[0].command.cancel()
	requests := make([]Request, len(calls))
	for i, c := range calls {
		requests[i] = c.request
	}
	stopWatching := g.watch(ctx, calls, overdueAfter)
	for i, result := range g.sender.SendBatch(ctx, requests, overdueAfter) {
		if result.SendAlone && result.Err != nil && ctx.Err() != nil {
			result.Err = fmt.Errorf("%w: %w", errBatchExpired, result.Err)
		}
		calls[i].result = result
		close(calls[i].done)
	}
	stopWatching()
	g.finish(calls[0].command)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.markDone(len(calls))
}

// watch makes the callers of a batch stop waiting if the batch turns out to be blocked.
func (g *Group[Request, Value]) watch(ctx context.Context, calls []*call[Request, Value], overdueAfter time.Duration) (stop func()) {
	release := sync.OnceFunc(func() { g.release(calls) })
	keepWaiting := sync.OnceValue(func() bool { return g.cfg.KeepWaiting(ctx) })
	half := halfOfTimeLeft(ctx)
	watch := Watch{OverdueAfter: overdueAfter, DecideAfter: half, Requests: len(calls), NewTimer: g.cfg.NewTimer}
	for _, c := range calls {
		// Decide early enough that each caller still has half of its time to send its request alone. Ignore a caller whose time
		// is so short that it expires around the first probes anyway.
		if own := halfOfTimeLeft(c.ctx); own > overdueAfter && !g.cfg.IsSharded() {
			watch.DecideAfter = min(watch.DecideAfter, own)
		}
	}
	watch.Probe = func(ctx context.Context, i int) error {
		if keepWaiting() {
			return errors.ErrUnsupported
		}
		return g.probe(ctx, calls[i])
	}
	stopProbing := watch.Start(ctx, release)
	if !g.cfg.IsSharded() {
		return func() { stopProbing() }
	}
	// Behind a router, every probe may go to a shard that is down, and the batch would never count as blocked. Requests for
	// healthy shards would then time out with the batch. A timer therefore releases all callers after half of the batch's
	// time.
	//
	// A caller with a much earlier deadline gets a timer of its own. That timer releases no other caller, because the server
	// may only be slow.
	timers := []*time.Timer{time.AfterFunc(half, release)}
	for _, c := range calls {
		if own := halfOfTimeLeft(c.ctx); own < half-half/4 {
			timers = append(timers, time.AfterFunc(own, func() { c.release(errBlocked) }))
		}
	}
	return func() {
		for _, timer := range timers {
			timer.Stop()
		}
		stopProbing()
	}
}

// maxProbesInFlight limits a Group's concurrent probes. On a slow server every batch is overdue, and probes for all of them
// would add to the load.
const maxProbesInFlight = 16

func (g *Group[Request, Value]) probe(ctx context.Context, c *call[Request, Value]) error {
	select {
	case g.probeSlots <- struct{}{}:
		defer func() { <-g.probeSlots }()
	case <-ctx.Done():
		return ctx.Err()
	}
	g.mu.Lock()
	// Replies to other commands may show by now that the server is slow. If so, delay the probe.
	expected := min(2*g.load.medianLatency, maxTimeoutGrowth*g.cfg.MinBatchTimeout)
	g.mu.Unlock()
	if !wait.For(ctx, expected-time.Since(c.command.startedAt)) {
		return ctx.Err()
	}
	return g.sender.Probe(ctx, c.request)
}

func halfOfTimeLeft(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return time.Until(deadline) / 2
	}
	return time.Hour
}

// release makes the callers of a blocked batch stop waiting. Behind a router, the cause may be a shard that is down, which
// would block the next batches too. There, release also pauses batching and releases the queued calls.
func (g *Group[Request, Value]) release(calls []*call[Request, Value]) {
	g.mu.Lock()
	defer g.mu.Unlock()
	calls[0].command.isBlocked = true
	g.load.freeSlot(calls[0].command)
	for _, c := range calls {
		c.release(errBlocked)
	}
	if g.cfg.IsSharded() {
		g.pause.start(time.Now())
		for _, c := range g.queue {
			c.release(errBlocked)
		}
		g.queue = nil
	}
	g.startBatchIfReady()
}

// takeBatch dequeues the calls of the next command. If there is only one, it leaves the command to that caller
// and returns none.
func (g *Group[Request, Value]) takeBatch() (ctx context.Context, calls []*call[Request, Value], overdueAfter time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	defer g.startBatchIfReady()
	g.collecting = false
	calls = g.dequeue()
	if len(calls) == 0 {
		return nil, nil, 0
	}
	shared := g.load.start(len(calls))
	for _, c := range calls {
		c.command = shared
	}
	if len(calls) == 1 {
		close(calls[0].done)
		g.markDone(1)
		return nil, nil, 0
	}
	ctx, shared.cancel = g.batchContext(calls)
	return ctx, calls, extendTimeout(g.cfg.MinBatchTimeout, 4*g.load.medianLatency)
}

// deadlineGrace is how long after its deadline a call that dequeue has dropped is released. Normally the call's context
// ends first. But a custom context can report its parent's deadline and never end, and its caller would then wait forever.
const deadlineGrace = 100 * time.Millisecond

// dequeue returns up to maxBatchSize calls. It drops calls that have spent nearly all their time in the queue, so that
// they time out without being sent. Otherwise, with a long queue, every command would time out in flight, and each
// caller would send more commands to learn the outcome. g.mu must be held.
func (g *Group[Request, Value]) dequeue() []*call[Request, Value] {
	calls := make([]*call[Request, Value], 0, min(len(g.queue), maxBatchSize))
	now := time.Now()
	for len(g.queue) > 0 && len(calls) < maxBatchSize {
		c := g.queue[0]
		g.queue[0] = nil
		g.queue = g.queue[1:]
		if deadline, ok := c.ctx.Deadline(); !ok || deadline.Sub(now) >= min(now.Sub(c.queuedAt)/4, 4*g.load.medianLatency) {
			calls = append(calls, c)
		} else {
			time.AfterFunc(deadline.Sub(now)+deadlineGrace, func() { c.release(context.DeadlineExceeded) })
		}
	}
	return calls
}

// batchContext returns the context of a batch. It has the first caller's values, and ends at the latest
// caller's deadline or after the timeout of one command.
func (g *Group[Request, Value]) batchContext(calls []*call[Request, Value]) (context.Context, context.CancelFunc) {
	ctx, cancel := g.cfg.WithTimeout(context.WithoutCancel(calls[0].ctx))
	var latest time.Time
	for _, c := range calls {
		deadline, ok := c.ctx.Deadline()
		if !ok {
			return ctx, cancel
		}
		if deadline.After(latest) {
			latest = deadline
		}
	}
	ctx, cancelDeadline := context.WithDeadline(ctx, latest)
	return ctx, func() { cancelDeadline(); cancel() }
}
