// Package batch lets concurrent requests share one server command. Most of the cost of a small read or write
// is the command around it, so under load the server parses, locks and journals once for many requests.
//
// Group decides when to send. A Sender builds the commands, for example Updates or Inserts.
package batch

import (
	"cmp"
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/wait"
)

const maxBatchSize = 100

// Sender sends requests of one kind to the server. Its methods are called concurrently.
type Sender[Request, Value any] interface {
	// SendOne sends a request in a command of its own.
	SendOne(ctx context.Context, request Request) (Value, error)
	// SendBatch sends the requests in one command, and returns a result for each, in the same order. The
	// command is overdue after overdueAfter.
	SendBatch(ctx context.Context, requests []Request, overdueAfter time.Duration) []Result[Value]
}

// Result is the outcome of one request in a batch.
type Result[Value any] struct {
	Value Value
	Err   error
	// SendAlone means that the batch has no answer for the request, so its caller must send it again with SendOne.
	// Err is then set only if the batch never reached a server.
	SendAlone bool
}

// Config configures a Group. WithTimeout is required.
type Config struct {
	WithTimeout func(context.Context) (context.Context, context.CancelFunc) // applies the timeout of one command
	// KeepWaiting, if not nil, reports whether a caller should go on waiting for an overdue batch.
	KeepWaiting func(context.Context) bool
	// IsSharded, if not nil, reports whether one unavailable shard can hold up a batch. A request is then overdue
	// while it still has half its time, and requests go alone for a while after an overdue batch.
	IsSharded func() bool
	// ReadOnly means that requests have no effect. An overdue request is then sent again, and a batch is
	// cancelled once no caller waits for it.
	ReadOnly bool

	// PrefersLargeBatches is for callers that each send a series of requests, and stay together if they share a
	// command. Only a full batch then starts beside another command, and a straggler does not make the next burst
	// start alone.
	PrefersLargeBatches bool

	// MaxInFlight is how many commands may be in flight before further requests are queued. More commands
	// would only wait for a CPU. Defaults to two per CPU, and at least 4.
	MaxInFlight int
	// SlotTimeout is how long a command counts as in flight. A slower command is waiting for a lock or the
	// disk, not for a CPU, so another command may start. Defaults to 100 ms.
	SlotTimeout time.Duration
	// MinBatchTimeout is how long a queued request waits for its batch before the batch is overdue. The wait
	// is extended if the server is slow. Defaults to 250 ms.
	MinBatchTimeout time.Duration
	// NewTimer starts the batch timeout. Defaults to time.NewTimer.
	NewTimer func(time.Duration) *time.Timer
}

// Group batches concurrent requests. A request only joins a command that has not been sent yet, so a read
// sees every write that was acknowledged before the call. A Group is safe for concurrent use.
type Group[Request, Value any] struct {
	cfg    Config
	sender Sender[Request, Value]

	mu          sync.Mutex
	load        load
	pause       pause
	queue       []*call[Request, Value]
	collecting  bool          // a batch is about to take the queued requests
	recheck     *time.Timer   // starts a batch when a stalled command stops counting as in flight; nil if not armed
	outstanding int           // requests that are queued, or in flight in a batch
	idleCh      chan struct{} // closed when outstanding drops to zero
}

type call[Request, Value any] struct {
	request Request
	ctx     context.Context
	command *command // nil while the call is queued
	reply[Value]
}

// New returns a Group that sends through sender, with defaults applied to cfg.
func New[Request, Value any](sender Sender[Request, Value], cfg Config) *Group[Request, Value] {
	cfg.MinBatchTimeout = cmp.Or(cfg.MinBatchTimeout, 250*time.Millisecond)
	if cfg.NewTimer == nil {
		cfg.NewTimer = time.NewTimer
	}
	if cfg.IsSharded == nil {
		cfg.IsSharded = func() bool { return false }
	}
	limits := load{burstMemory: 1, maxInFlight: cmp.Or(cfg.MaxInFlight, max(4, 2*runtime.GOMAXPROCS(0))), slotTimeout: cmp.Or(cfg.SlotTimeout, 100*time.Millisecond)}
	if cfg.PrefersLargeBatches {
		limits.oneAtATime, limits.burstMemory = true, 8
	}
	return &Group[Request, Value]{cfg: cfg, sender: sender, load: limits}
}

// Do sends a request, alone if the load is low and otherwise in the next batch. If ctx ends while the request is
// queued, the error wraps mongox.ErrNotSent. If ctx ends while its batch is in flight, or the batch is overdue,
// the error is a *PendingError. A ReadOnly group returns only ctx's error in these cases.
func (g *Group[Request, Value]) Do(ctx context.Context, request Request) (Value, error) {
	own, queued, overdueAfter := g.startOrEnqueue(ctx, request)
	if queued != nil {
		var result Result[Value]
		if result, own = g.await(ctx, queued, overdueAfter); own == nil && !result.SendAlone {
			return result.Value, result.Err
		}
	}
	if own != nil {
		defer g.finish(own)
	}
	return g.sender.SendOne(ctx, request)
}

// startOrEnqueue returns a command if the caller may send the request alone. Otherwise it queues the request.
func (g *Group[Request, Value]) startOrEnqueue(ctx context.Context, request Request) (own *command, queued *call[Request, Value], overdueAfter time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.pause.isActive(time.Now) || len(g.queue) == 0 && g.load.expectedBursts == 0 && g.load.mayStart(1) {
		return g.load.start(1), nil, 0
	}
	queued = &call[Request, Value]{request: request, ctx: ctx, reply: reply[Value]{done: make(chan struct{})}}
	g.queue = append(g.queue, queued)
	if g.outstanding++; g.outstanding == 1 {
		g.idleCh = make(chan struct{})
	}
	g.startBatchIfReady()
	return nil, queued, g.batchTimeout()
}

// await returns the result of a queued call. If no other call has joined it, await instead returns the command
// that the caller must send and finish. That way, a lone request keeps its own context and errors.
func (g *Group[Request, Value]) await(ctx context.Context, c *call[Request, Value], overdueAfter time.Duration) (result Result[Value], own *command) {
	if deadline, ok := ctx.Deadline(); ok && g.cfg.IsSharded() {
		overdueAfter = min(overdueAfter, time.Until(deadline)/2)
	}
	timeout := g.cfg.NewTimer(overdueAfter)
	defer timeout.Stop()
	for {
		select {
		case <-c.done:
			if c.command.requests == 1 {
				return result, c.command
			}
			return c.result, nil
		case <-ctx.Done():
			return g.stopWaiting(c, ctx.Err())
		case <-timeout.C:
			if g.isQueued(c) || g.cfg.KeepWaiting == nil || !g.cfg.KeepWaiting(ctx) {
				return g.stopWaiting(c, errOverdue)
			}
		}
	}
}

func (g *Group[Request, Value]) isQueued(c *call[Request, Value]) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return c.command == nil
}

// stopWaiting withdraws a call whose context has ended or that is overdue. Its results are those of await.
func (g *Group[Request, Value]) stopWaiting(c *call[Request, Value], cause error) (result Result[Value], own *command) {
	g.mu.Lock()
	defer g.mu.Unlock()
	overdue := errors.Is(cause, errOverdue)
	if overdue && c.command != nil && c.command.requests > 1 && g.cfg.IsSharded() {
		g.pause.start(time.Now())
	}
	switch {
	case c.command == nil:
		g.queue = slices.DeleteFunc(g.queue, func(other *call[Request, Value]) bool { return other == c })
		g.markDone(1)
		if !g.cfg.ReadOnly {
			cause = errors.Join(mongox.ErrNotSent, cause)
		}
	case c.command.requests == 1:
		return result, c.command
	case !g.cfg.ReadOnly:
		return Result[Value]{Err: &PendingError[Value]{&c.reply, cause}}, nil
	default:
		c.command.removeWaiter()
	}
	return Result[Value]{SendAlone: overdue, Err: cause}, nil
}

// batchTimeout returns how long a request waits for its batch. g.mu must be held.
func (g *Group[Request, Value]) batchTimeout() time.Duration {
	return max(g.cfg.MinBatchTimeout, 4*g.load.medianLatency)
}

// finish records that a command has returned, and lets the next batch start.
func (g *Group[Request, Value]) finish(c *command) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.load.finish(c)
	g.startBatchIfReady()
}

// startBatchIfReady sends the queued requests in the background, if a command may start. g.mu must be held.
func (g *Group[Request, Value]) startBatchIfReady() {
	switch {
	case g.collecting || len(g.queue) == 0:
	case g.load.mayStart(len(g.queue)):
		g.collecting = true
		go g.sendBatch()
	case g.recheck == nil:
		g.recheck = time.AfterFunc(g.load.untilOldestStalls(), func() {
			g.mu.Lock()
			defer g.mu.Unlock()
			g.recheck = nil
			g.startBatchIfReady()
		})
	}
}

func (g *Group[Request, Value]) sendBatch() {
	// Let callers join that are ready to run, such as those of the batch that has just returned.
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
	for i, result := range g.sender.SendBatch(ctx, requests, overdueAfter) {
		calls[i].result = result
		close(calls[i].done)
	}
	g.finish(calls[0].command)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.markDone(len(calls))
}

// takeBatch dequeues the calls of the next command. If there is only one, it leaves the command to that caller
// and returns none.
func (g *Group[Request, Value]) takeBatch() (ctx context.Context, calls []*call[Request, Value], overdueAfter time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	defer g.startBatchIfReady()
	n := min(len(g.queue), maxBatchSize)
	calls, g.collecting = slices.Clone(g.queue[:n]), false
	if g.queue = slices.Delete(g.queue, 0, n); n == 0 {
		return nil, nil, 0
	}
	shared := g.load.start(n)
	for _, c := range calls {
		c.command = shared
	}
	if n == 1 {
		close(calls[0].done)
		g.markDone(1)
		return nil, nil, 0
	}
	ctx, shared.cancel = g.batchContext(calls)
	return ctx, calls, g.batchTimeout()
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

// markDone counts n queued requests as done, and wakes WaitIdle after the last. g.mu must be held.
func (g *Group[Request, Value]) markDone(n int) {
	if g.outstanding -= n; g.outstanding == 0 {
		close(g.idleCh)
	}
}

// QueueLen returns the number of requests that are queued for the next batches.
func (g *Group[Request, Value]) QueueLen() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.queue)
}

// WaitIdle waits until no request is queued and no batch is in flight. It also waits for requests whose Do
// call has already returned.
func (g *Group[Request, Value]) WaitIdle(ctx context.Context) error {
	g.mu.Lock()
	outstanding, idle := g.outstanding, g.idleCh
	g.mu.Unlock()
	if outstanding == 0 {
		return nil
	}
	select {
	case <-idle:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
