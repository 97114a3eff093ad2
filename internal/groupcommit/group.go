// Package groupcommit batches concurrent updates. When the limit of commands in flight is reached, further
// updates queue and are then sent as one bulk write. Under load, the server thus parses, locks and journals
// once for many updates.
package groupcommit

import (
	"cmp"
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/mongox"
)

// maxBatchSize is the maximum number of updates in one bulk write.
const maxBatchSize = 100

// Config configures a Group. Coll, WithTimeout and IsStandalone are required.
type Config struct {
	Coll         *mongox.DurableCollection
	WithTimeout  func(context.Context) (context.Context, context.CancelFunc) // applies the timeout of one command
	IsStandalone func(context.Context) bool

	// MaxInFlight is the number of slots, that is, of commands in flight before updates start to queue. More
	// commands would only wait for a CPU. Defaults to two per CPU, and at least 4.
	MaxInFlight int
	// SlotTimeout is how long a command keeps its slot. A slower command is waiting for a lock or the disk,
	// not for a CPU, so another command may start. Defaults to 100 ms.
	SlotTimeout time.Duration
	// MinBatchTimeout is the minimum time before an update stops waiting for its batch. Defaults to 250 ms.
	MinBatchTimeout time.Duration
	// NewTimer starts the batch timeout. Defaults to time.NewTimer.
	NewTimer func(time.Duration) *time.Timer
}

// Group batches concurrent updates to one collection. It is safe for concurrent use.
type Group struct {
	Config

	mu            sync.Mutex
	medianLatency time.Duration // running estimate over recent commands
	slots         []time.Time   // start time of the command in each slot; zero if the slot is free
	queue         []*request
	outstanding   int           // updates that are queued, or in flight in a batch
	idle          chan struct{} // closed when outstanding drops to zero
}

// slot is a command's permit to be in flight. It is held until the reply arrives or SlotTimeout passes.
type slot struct {
	index int
	start time.Time
}

// request is an update that is queued for a batch.
type request struct {
	filter, update bson.Raw
	ctx            context.Context // a batch uses the context's values, but not its deadline
	result         chan Result     // buffered, so that sendBatch never blocks
}

// New returns a Group, with defaults applied to cfg.
func New(cfg Config) *Group {
	cfg.MaxInFlight = cmp.Or(cfg.MaxInFlight, max(4, 2*runtime.GOMAXPROCS(0)))
	cfg.SlotTimeout = cmp.Or(cfg.SlotTimeout, 100*time.Millisecond)
	cfg.MinBatchTimeout = cmp.Or(cfg.MinBatchTimeout, 250*time.Millisecond)
	if cfg.NewTimer == nil {
		cfg.NewTimer = time.NewTimer
	}
	return &Group{Config: cfg, slots: make([]time.Time, cfg.MaxInFlight)}
}

// PendingError reports that an update was sent in a batch whose reply has not arrived, possibly because
// another document in the batch is locked.
type PendingError struct {
	result chan Result
	cause  error
}

// Error includes the reason why Update stopped waiting.
func (e *PendingError) Error() string { return "no reply to batched update yet: " + e.cause.Error() }

// Unwrap returns the reason why Update stopped waiting.
func (e *PendingError) Unwrap() error { return e.cause }

// Matched reports, without blocking, whether the reply has arrived and the update was applied. It is false if
// e is nil.
func (e *PendingError) Matched() bool {
	if e == nil {
		return false
	}
	select {
	case got := <-e.result:
		e.result <- got // put the result back for Wait
		return got.Matched
	default:
		return false
	}
}

// Wait returns the update's result. If ctx is done first, the result's Err is e.
func (e *PendingError) Wait(ctx context.Context) Result {
	select {
	case got := <-e.result:
		return got
	case <-ctx.Done():
	}
	select {
	case got := <-e.result:
		return got
	default:
		return Result{Err: e}
	}
}

var errBatchTimeout = errors.New("timed out waiting for the batch")

// Update sends an update and reports whether it matched a document. It returns a *PendingError if the update
// was sent in a batch, and ctx or the batch timeout expired before the reply arrived.
func (g *Group) Update(ctx context.Context, filter, update bson.Raw) (matched bool, err error) {
	req := &request{filter: filter, update: update, ctx: ctx, result: make(chan Result, 1)}
	if s, ok := g.acquireOrEnqueue(req); ok {
		defer g.releaseSlot(s)
		return g.sendUnbatched(ctx, filter, update)
	}
	timeout := g.NewTimer(g.batchTimeout())
	defer timeout.Stop()
	for {
		select {
		case got := <-req.result:
			if got.Rejected {
				return g.sendUnbatched(ctx, filter, update)
			}
			return got.Matched, got.Err
		case <-ctx.Done():
			if g.dequeue(req) {
				return false, errors.Join(mongox.ErrNotSent, ctx.Err())
			}
			return false, &PendingError{result: req.result, cause: ctx.Err()}
		case <-timeout.C:
			if g.dequeue(req) {
				return g.sendUnbatched(ctx, filter, update)
			}
			// A standalone has no transactions that could lock a document, so keep waiting: resending would
			// only add load to a slow server.
			if !g.IsStandalone(ctx) {
				return false, &PendingError{result: req.result, cause: errBatchTimeout}
			}
		}
	}
}

// sendUnbatched sends one update as its own command.
func (g *Group) sendUnbatched(ctx context.Context, filter, update bson.Raw) (matched bool, err error) {
	res, err := g.Coll.UpdateOne(ctx, filter, update)
	return err == nil && res.MatchedCount == 1, err
}

// batchTimeout returns how long an update waits for its batch.
func (g *Group) batchTimeout() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return max(g.MinBatchTimeout, 4*g.medianLatency)
}

// acquireOrEnqueue returns a free or expired slot. If there is none, it queues the request and returns false.
func (g *Group) acquireOrEnqueue(req *request) (s slot, ok bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	now := time.Now()
	for i, start := range g.slots {
		if now.Sub(start) > g.SlotTimeout {
			g.slots[i] = now
			return slot{i, now}, true
		}
	}
	g.queue = append(g.queue, req)
	if g.outstanding++; g.outstanding == 1 {
		g.idle = make(chan struct{})
	}
	return slot{}, false
}

// dequeue removes a request from the queue. It returns false if the request has already been sent.
func (g *Group) dequeue(req *request) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	i := slices.Index(g.queue, req)
	if i >= 0 {
		g.queue = slices.Delete(g.queue, i, i+1)
		g.markDone(1)
	}
	return i >= 0
}

// markDone subtracts n updates from the outstanding count. The caller must hold g.mu.
func (g *Group) markDone(n int) {
	if g.outstanding -= n; g.outstanding == 0 {
		close(g.idle)
	}
}

// releaseSlot records a finished command's latency, and passes its slot to the next batch or frees it.
func (g *Group) releaseSlot(s slot) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if now := time.Now(); now.Sub(s.start) > g.medianLatency {
		g.medianLatency += g.medianLatency/8 + time.Millisecond
	} else {
		g.medianLatency -= g.medianLatency / 8
	}
	if g.slots[s.index] != s.start {
		return // the slot expired, and another command has taken it
	}
	n := min(len(g.queue), maxBatchSize)
	if n == 0 {
		g.slots[s.index] = time.Time{}
		return
	}
	batch := slices.Clone(g.queue[:n])
	g.queue = slices.Delete(g.queue, 0, n)
	s.start = time.Now()
	g.slots[s.index] = s.start
	go g.sendBatch(batch, s)
}

// QueueLen returns the number of updates that are waiting for a slot.
func (g *Group) QueueLen() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.queue)
}

// WaitIdle waits until no update is queued or in flight in a batch, including updates whose callers have
// returned.
func (g *Group) WaitIdle(ctx context.Context) error {
	g.mu.Lock()
	outstanding, idle := g.outstanding, g.idle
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
