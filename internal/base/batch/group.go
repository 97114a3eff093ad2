// Package batch lets concurrent requests share one server command. Most of the cost of a small read or write
// is the command around it, so under load the server parses, locks and journals once for many requests.
//
// A command is split only to isolate a locked, oversized or unavailable document; see Watch. A slow server gets fewer
// and larger commands.
//
// Group decides when to send. A Sender builds the commands, for example Updates or Inserts.
//
// The store batches commits, loads and checkpoints with this package. Calls in a session, pipeline updates and writes above 64 KiB are
// sent alone.
package batch

import (
	"cmp"
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
)

const maxBatchSize = 100

// Sender sends requests of one kind to the server. Its methods are called concurrently.
type Sender[Request, Value any] interface {
	// SendOne sends a request in a command of its own.
	SendOne(ctx context.Context, request Request) (Value, error)
	// SendBatch sends the requests in one command, and returns a result for each, in the same order. The
	// command is overdue after overdueAfter.
	SendBatch(ctx context.Context, requests []Request, overdueAfter time.Duration) []Result[Value]
	// Probe sends a command that takes about as long as the request would alone. It must be safe to send while the
	// request is in flight.
	Probe(ctx context.Context, request Request) error
}

// Result is the outcome of one request in a batch.
type Result[Value any] struct {
	Value Value
	Err   error
	// SendAlone means that the batch has no answer for the request, so it must be sent again. If Err is also set, the
	// whole batch failed without an effect, and Do tries another batch before it sends the request alone.
	SendAlone bool
}

// Config configures a Group. WithTimeout is required.
type Config struct {
	WithTimeout func(context.Context) (context.Context, context.CancelFunc) // applies the timeout of one command
	// KeepWaiting, if not nil, reports whether callers should go on waiting for an overdue batch, even a blocked one.
	KeepWaiting func(context.Context) bool
	// IsSharded, if not nil, reports whether one unavailable shard can hold up a batch. If so, a batch counts as
	// blocked once half of its timeout has passed, and the Group stops batching for a while after a blocked batch.
	IsSharded func() bool
	// ReadOnly means that requests have no effect. The requests of a blocked batch are then sent again, and a batch is
	// cancelled once no caller waits for it.
	ReadOnly bool

	// PrefersLargeBatches suits callers that each send a series of requests: once they share a command, their next
	// requests arrive together too. If it is set, the Group sends one command at a time under load or on a fast server,
	// and keeps batching until several requests in a row have arrived alone.
	PrefersLargeBatches bool

	// MaxInFlight is how many commands may be in flight before further requests are queued. More commands
	// would only wait for a CPU. Defaults to two per CPU, and at least 4.
	MaxInFlight int
	// SlotTimeout is how long a command counts as in flight. A slower command may be waiting for a lock, so
	// another may start. The time is extended if the server is slow. Defaults to 100 ms.
	SlotTimeout time.Duration
	// MinBatchTimeout is how long a batch may be in flight before it is overdue. The time is extended if the
	// server is slow. Defaults to 250 ms.
	MinBatchTimeout time.Duration
	// NewTimer starts the batch timeout. Defaults to time.AfterFunc.
	NewTimer func(time.Duration, func()) *time.Timer
}

// Group batches concurrent requests. A request only joins a command that has not been sent yet, so a read
// sees every write that was acknowledged before the call. A Group is safe for concurrent use.
type Group[Request, Value any] struct {
	cfg        Config
	sender     Sender[Request, Value]
	probeSlots chan struct{}

	mu          sync.Mutex
	load        load
	pause       pause
	queue       []*call[Request, Value]
	collecting  bool          // a batch is about to take the queued requests
	recheck     *time.Timer   // starts a batch when a slow command stops counting as in flight; nil if not armed
	outstanding int           // requests that are queued, or in flight in a batch
	idleCh      chan struct{} // closed when outstanding drops to zero
}

type call[Request, Value any] struct {
	request  Request
	ctx      context.Context
	queuedAt time.Time
	command  *command   // nil until the call is sent
	released chan error // receives the reason why the caller must stop waiting
	reply[Value]
}

func (c *call[Request, Value]) release(cause error) { wait.TrySend(c.released, cause) }

// New returns a Group that sends through sender, with defaults applied to cfg.
func New[Request, Value any](sender Sender[Request, Value], cfg Config) *Group[Request, Value] {
	cfg.MinBatchTimeout = cmp.Or(cfg.MinBatchTimeout, 250*time.Millisecond)
	if cfg.KeepWaiting == nil {
		cfg.KeepWaiting = func(context.Context) bool { return false }
	}
	if cfg.IsSharded == nil {
		cfg.IsSharded = func() bool { return false }
	}
	limits := load{burstMemory: 1, maxInFlight: cmp.Or(cfg.MaxInFlight, max(4, 2*runtime.GOMAXPROCS(0))), minSlotTimeout: cmp.Or(cfg.SlotTimeout, 100*time.Millisecond)}
	if cfg.PrefersLargeBatches {
		limits.prefersLargeBatches = true
		limits.burstMemory = 8
	}
	return &Group[Request, Value]{cfg: cfg, sender: sender, probeSlots: make(chan struct{}, maxProbesInFlight), load: limits}
}

// Do sends a request, alone if the load is low and otherwise in the next batch. If ctx ends while the request is
// queued, the error wraps mongox.ErrNotSent. If ctx ends while its batch is in flight, or the batch is blocked,
// the error is a *PendingError. A ReadOnly group returns only ctx's error in these cases.
func (g *Group[Request, Value]) Do(ctx context.Context, request Request) (Value, error) {
	for failedBatches := 0; ; {
		result, own := g.join(ctx, request)
		switch {
		case own != nil:
			return g.sendOwn(ctx, request, own)
		case !result.SendAlone, result.Err != nil && ctx.Err() != nil, mongox.IsOverloaded(result.Err):
			return result.Value, result.Err
		case result.Err == nil:
			return g.sender.SendOne(ctx, request)
		case errors.Is(result.Err, errBatchExpired): // the batch timed out without an effect, but this caller has time to join another
		case failedBatches == 0:
			failedBatches++
		default: // a second batch has failed; another request may be the cause, so send this one alone
			return g.sender.SendOne(ctx, request)
		}
	}
}

func (g *Group[Request, Value]) sendOwn(ctx context.Context, request Request, own *command) (Value, error) {
	defer g.finish(own)
	return g.sender.SendOne(ctx, request)
}

// join adds a request to the next batch and returns its result. If the load is low, or the batch has no other request, join
// instead returns a command that the caller must send and finish. A lone request thus keeps its own context and errors.
func (g *Group[Request, Value]) join(ctx context.Context, request Request) (result Result[Value], own *command) {
	own, c := g.startOrEnqueue(ctx, request)
	if own != nil {
		return result, own
	}
	select {
	case <-c.done:
		if c.command.requests == 1 {
			return result, c.command
		}
		return c.result, nil
	case <-ctx.Done():
		return g.stopWaiting(c, ctx.Err())
	case cause := <-c.released:
		return g.stopWaiting(c, cause)
	}
}

// startOrEnqueue returns a command if the caller may send the request alone. Otherwise it queues the request.
func (g *Group[Request, Value]) startOrEnqueue(ctx context.Context, request Request) (own *command, queued *call[Request, Value]) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.pause.isActive(time.Now) || len(g.queue) == 0 && g.load.expectedBursts == 0 && g.load.mayStart(1) {
		return g.load.start(1), nil
	}
	queued = &call[Request, Value]{request: request, ctx: ctx, queuedAt: time.Now(), released: make(chan error, 1), reply: reply[Value]{done: make(chan struct{})}}
	g.queue = append(g.queue, queued)
	g.outstanding++
	if g.outstanding == 1 {
		g.idleCh = make(chan struct{})
	}
	g.startBatchIfReady()
	return nil, queued
}

// stopWaiting withdraws a call whose context has ended, or that the Group has released. It returns the same results as
// join.
func (g *Group[Request, Value]) stopWaiting(c *call[Request, Value], cause error) (result Result[Value], own *command) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case c.command == nil:
		if i := slices.Index(g.queue, c); i >= 0 {
			g.queue = slices.Delete(g.queue, i, i+1)
		}
		g.markDone(1)
	case c.command.requests == 1:
		return result, c.command
	case !g.cfg.ReadOnly:
		return Result[Value]{Err: &PendingError[Value]{&c.reply, cause}}, nil
	default:
		c.command.removeWaiter()
	}
	switch {
	case errors.Is(cause, errBlocked):
		return Result[Value]{SendAlone: true}, nil
	case g.cfg.ReadOnly:
		return Result[Value]{Err: cause}, nil
	}
	return Result[Value]{Err: errors.Join(mongox.ErrNotSent, cause)}, nil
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

// markDone counts n queued requests as done, and wakes WaitIdle after the last. g.mu must be held.
func (g *Group[Request, Value]) markDone(n int) {
	g.outstanding -= n
	if g.outstanding == 0 {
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
	outstanding := g.outstanding
	idle := g.idleCh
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
