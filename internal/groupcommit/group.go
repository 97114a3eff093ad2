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

const maxBatchSize = 100

// Config configures a Group. Coll, WithTimeout and IsStandalone are required.
type Config struct {
	Coll         *mongox.DurableCollection
	WithTimeout  func(context.Context) (context.Context, context.CancelFunc) // applies the timeout of one command
	IsStandalone func(context.Context) bool

	// MaxInFlight is how many commands may be in flight before further updates are queued. More commands
	// would only wait for a CPU. Defaults to two per CPU, and at least 4.
	MaxInFlight int
	// SlotTimeout is how long a command counts towards MaxInFlight. A slower command is waiting for a lock or
	// the disk, not for a CPU, so another command may start. Defaults to 100 ms.
	SlotTimeout time.Duration
	// MinBatchTimeout is how long a queued update waits for its batch before it times out. The wait is
	// extended if the server is slow. Defaults to 250 ms.
	MinBatchTimeout time.Duration
	// NewTimer starts the batch timeout. Defaults to time.NewTimer.
	NewTimer func(time.Duration) *time.Timer
}

// Group batches concurrent updates to one collection. It is safe for concurrent use.
type Group struct {
	Config

	mu                     sync.Mutex
	medianLatency          time.Duration // running estimate over recent commands
	commandStartTimeBySlot []time.Time   // start time of each command that counts towards MaxInFlight; zero marks a free slot
	queuedUpdates          []*queuedUpdate
	outstandingUpdates     int           // updates that are queued, or in flight in a batch
	idleCh                 chan struct{} // closed when outstandingUpdates drops to zero
}

// inFlightSlot is a permit to send one command. It is held until the reply arrives or SlotTimeout passes.
type inFlightSlot struct {
	index      int
	acquiredAt time.Time
}

type queuedUpdate struct {
	filter, update bson.Raw
	ctx            context.Context // a batch uses the context's values, but not its deadline
	resultCh       chan Result     // buffered, so that sendBatch never blocks
}

// New returns a Group, with defaults applied to cfg.
func New(cfg Config) *Group {
	cfg.MaxInFlight = cmp.Or(cfg.MaxInFlight, max(4, 2*runtime.GOMAXPROCS(0)))
	cfg.SlotTimeout = cmp.Or(cfg.SlotTimeout, 100*time.Millisecond)
	cfg.MinBatchTimeout = cmp.Or(cfg.MinBatchTimeout, 250*time.Millisecond)
	if cfg.NewTimer == nil {
		cfg.NewTimer = time.NewTimer
	}
	return &Group{Config: cfg, commandStartTimeBySlot: make([]time.Time, cfg.MaxInFlight)}
}

// PendingError reports that an update was sent in a batch whose reply has not arrived, possibly because
// another document in the batch is locked.
type PendingError struct {
	resultCh chan Result
	cause    error
}

// Error includes the reason why Update stopped waiting.
func (e *PendingError) Error() string {
	return "the update was sent and may still be applied: " + e.cause.Error()
}

// Unwrap returns the reason why Update stopped waiting.
func (e *PendingError) Unwrap() error { return e.cause }

// Matched reports whether the batch's reply has since arrived and shows that the update was applied. It does
// not block, and returns false if e is nil.
func (e *PendingError) Matched() bool {
	if e == nil {
		return false
	}
	select {
	case got := <-e.resultCh:
		e.resultCh <- got // put the result back for Wait
		return got.Matched
	default:
		return false
	}
}

// Wait returns the update's result. If ctx is done first, the result's Err is e.
func (e *PendingError) Wait(ctx context.Context) Result {
	select {
	case got := <-e.resultCh:
		return got
	case <-ctx.Done():
	}
	select {
	case got := <-e.resultCh:
		return got
	default:
		return Result{Err: e}
	}
}

var errBatchTimeout = errors.New("timed out waiting for the bulk write that concurrent commits share")

// Update sends an update and reports whether it matched a document. Under load, the update is sent in a
// batch. If ctx or the batch timeout expires while that batch is in flight, Update returns a *PendingError.
func (g *Group) Update(ctx context.Context, filter, update bson.Raw) (matched bool, err error) {
	req := &queuedUpdate{filter: filter, update: update, ctx: ctx, resultCh: make(chan Result, 1)}
	if s, ok := g.acquireSendSlotOrEnqueue(req); ok {
		defer g.releaseSlot(s)
		return g.sendUnbatched(ctx, filter, update)
	}
	timeout := g.NewTimer(g.batchTimeout())
	defer timeout.Stop()
	for {
		select {
		case got := <-req.resultCh:
			if got.Rejected {
				return g.sendUnbatched(ctx, filter, update)
			}
			return got.Matched, got.Err
		case <-ctx.Done():
			if g.tryRemoveFromQueue(req) {
				return false, errors.Join(mongox.ErrNotSent, ctx.Err())
			}
			return false, &PendingError{resultCh: req.resultCh, cause: ctx.Err()}
		case <-timeout.C:
			if g.tryRemoveFromQueue(req) {
				return g.sendUnbatched(ctx, filter, update)
			}
			// A transaction that locks one document blocks the whole batch, so stop waiting. The exception is
			// a standalone server: it has no transactions, so it is only slow, and a resend would add load.
			if !g.IsStandalone(ctx) {
				return false, &PendingError{resultCh: req.resultCh, cause: errBatchTimeout}
			}
		}
	}
}

func (g *Group) sendUnbatched(ctx context.Context, filter, update bson.Raw) (matched bool, err error) {
	res, err := g.Coll.UpdateOne(ctx, filter, update)
	return err == nil && res.MatchedCount == 1, err
}

func (g *Group) batchTimeout() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return max(g.MinBatchTimeout, 4*g.medianLatency)
}

// acquireSendSlotOrEnqueue returns a permit to send the update immediately. If MaxInFlight recent commands are
// still running, it queues the update for a batch instead and returns false.
func (g *Group) acquireSendSlotOrEnqueue(req *queuedUpdate) (slot inFlightSlot, ok bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	now := time.Now()
	for i, start := range g.commandStartTimeBySlot {
		if now.Sub(start) > g.SlotTimeout {
			g.commandStartTimeBySlot[i] = now
			return inFlightSlot{i, now}, true
		}
	}
	g.queuedUpdates = append(g.queuedUpdates, req)
	if g.outstandingUpdates++; g.outstandingUpdates == 1 {
		g.idleCh = make(chan struct{})
	}
	return inFlightSlot{}, false
}

// tryRemoveFromQueue removes a request from the queue. It returns false if the request has already been sent.
func (g *Group) tryRemoveFromQueue(req *queuedUpdate) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	i := slices.Index(g.queuedUpdates, req)
	if i >= 0 {
		g.queuedUpdates = slices.Delete(g.queuedUpdates, i, i+1)
		g.markUpdatesDone(1)
	}
	return i >= 0
}

// markUpdatesDone counts n queued updates as done, and wakes WaitIdle after the last. g.mu must be held.
func (g *Group) markUpdatesDone(n int) {
	if g.outstandingUpdates -= n; g.outstandingUpdates == 0 {
		close(g.idleCh)
	}
}

// releaseSlot records the latency of a finished command and lets another command start. If updates are
// queued, it sends them as a batch.
func (g *Group) releaseSlot(slot inFlightSlot) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if now := time.Now(); now.Sub(slot.acquiredAt) > g.medianLatency {
		g.medianLatency += g.medianLatency/8 + time.Millisecond
	} else {
		g.medianLatency -= g.medianLatency / 8
	}
	if g.commandStartTimeBySlot[slot.index] != slot.acquiredAt {
		return // this command ran so long that another command has already taken its place
	}
	n := min(len(g.queuedUpdates), maxBatchSize)
	if n == 0 {
		g.commandStartTimeBySlot[slot.index] = time.Time{}
		return
	}
	batch := slices.Clone(g.queuedUpdates[:n])
	g.queuedUpdates = slices.Delete(g.queuedUpdates, 0, n)
	slot.acquiredAt = time.Now()
	g.commandStartTimeBySlot[slot.index] = slot.acquiredAt
	go g.sendBatch(batch, slot)
}

// QueueLen returns the number of updates that are queued for the next batches.
func (g *Group) QueueLen() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.queuedUpdates)
}

// WaitIdle waits until no update is queued and no batch is in flight. It also waits for updates whose Update
// call has already returned.
func (g *Group) WaitIdle(ctx context.Context) error {
	g.mu.Lock()
	outstanding, idle := g.outstandingUpdates, g.idleCh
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
