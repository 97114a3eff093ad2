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
const most = 100

// Config configures a Group. Coll, WithTimeout and IsStandalone are required.
type Config struct {
	Coll       *mongox.DurableCollection
	Bounded    func(context.Context) (context.Context, context.CancelFunc) // applies the timeout of one command
	Standalone func(context.Context) bool

	// MaxInFlight is the number of slots, that is, of commands in flight before updates start to queue. More
	// commands would only wait for a CPU. Defaults to two per CPU, and at least 4.
	Places int
	// SlotTimeout is how long a command keeps its slot. A slower command is waiting for a lock or the disk,
	// not for a CPU, so another command may start. Defaults to 100 ms.
	Busy time.Duration
	// MinBatchTimeout is the minimum time before an update stops waiting for its batch. Defaults to 250 ms.
	Slow time.Duration
	// NewTimer starts the batch timeout. Defaults to time.NewTimer.
	NewTimer func(time.Duration) *time.Timer
}

// Group batches concurrent updates to one collection. It is safe for concurrent use.
type Group struct {
	Config

	mu      sync.Mutex
	usual   time.Duration // running estimate over recent commands
	places  []time.Time   // start time of the command in each slot; zero if the slot is free
	waiting []*member
	sharing int           // updates that are queued, or in flight in a batch
	landing chan struct{} // closed when outstanding drops to zero
}

// slot is a command's permit to be in flight. It is held until the reply arrives or SlotTimeout passes.
type place struct {
	index int
	began time.Time
}

// request is an update that is queued for a batch.
type member struct {
	filter, update bson.Raw
	ctx            context.Context // a batch uses the context's values, but not its deadline
	answer         chan Answer     // buffered, so that sendBatch never blocks
}

// New returns a Group, with defaults applied to cfg.
func New(cfg Config) *Group {
	cfg.Places = cmp.Or(cfg.Places, max(4, 2*runtime.GOMAXPROCS(0)))
	cfg.Busy = cmp.Or(cfg.Busy, 100*time.Millisecond)
	cfg.Slow = cmp.Or(cfg.Slow, 250*time.Millisecond)
	if cfg.NewTimer == nil {
		cfg.NewTimer = time.NewTimer
	}
	return &Group{Config: cfg, places: make([]time.Time, cfg.Places)}
}

// PendingError reports that an update was sent in a batch whose reply has not arrived, possibly because
// another document in the batch is locked.
type HeldUp struct {
	answer chan Answer
	cause  error
}

// Error includes the reason why Update stopped waiting.
func (e *HeldUp) Error() string { return "no answer yet: " + e.cause.Error() }

// Unwrap returns the reason why Update stopped waiting.
func (e *HeldUp) Unwrap() error { return e.cause }

// Matched reports, without blocking, whether the reply has arrived and the update was applied. It is false if
// e is nil.
func (e *HeldUp) Matched() bool {
	if e == nil {
		return false
	}
	select {
	case got := <-e.answer:
		e.answer <- got // put the result back for Wait
		return got.Matched
	default:
		return false
	}
}

// Wait returns the update's result. If ctx is done first, the result's Err is e.
func (e *HeldUp) Wait(ctx context.Context) Answer {
	select {
	case got := <-e.answer:
		return got
	case <-ctx.Done():
	}
	select {
	case got := <-e.answer:
		return got
	default:
		return Answer{Err: e}
	}
}

var errSlow = errors.New("others in the same command take long")

// Update sends an update and reports whether it matched a document. It returns a *PendingError if the update
// was sent in a batch, and ctx or the batch timeout expired before the reply arrived.
func (g *Group) Update(ctx context.Context, filter, update bson.Raw) (matched bool, err error) {
	m := &member{filter: filter, update: update, ctx: ctx, answer: make(chan Answer, 1)}
	if p, ok := g.join(m); ok {
		defer g.landed(p)
		return g.alone(ctx, filter, update)
	}
	slow := g.NewTimer(g.patience())
	defer slow.Stop()
	for {
		select {
		case got := <-m.answer:
			if got.Refused {
				return g.alone(ctx, filter, update)
			}
			return got.Matched, got.Err
		case <-ctx.Done():
			if g.leave(m) {
				return false, errors.Join(mongox.ErrNotSent, ctx.Err())
			}
			return false, &HeldUp{answer: m.answer, cause: ctx.Err()}
		case <-slow.C:
			if g.leave(m) {
				return g.alone(ctx, filter, update)
			}
			// A standalone has no transactions that could lock a document, so keep waiting: resending would
			// only add load to a slow server.
			if !g.Standalone(ctx) {
				return false, &HeldUp{answer: m.answer, cause: errSlow}
			}
		}
	}
}

// sendUnbatched sends one update as its own command.
func (g *Group) alone(ctx context.Context, filter, update bson.Raw) (matched bool, err error) {
	res, err := g.Coll.UpdateOne(ctx, filter, update)
	return err == nil && res.MatchedCount == 1, err
}

// batchTimeout returns how long an update waits for its batch.
func (g *Group) patience() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return max(g.Slow, 4*g.usual)
}

// acquireOrEnqueue returns a free or expired slot. If there is none, it queues the request and returns false.
func (g *Group) join(m *member) (p place, ok bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	now := time.Now()
	for i, began := range g.places {
		if now.Sub(began) > g.Busy {
			g.places[i] = now
			return place{i, now}, true
		}
	}
	g.waiting = append(g.waiting, m)
	if g.sharing++; g.sharing == 1 {
		g.landing = make(chan struct{})
	}
	return place{}, false
}

// dequeue removes a request from the queue. It returns false if the request has already been sent.
func (g *Group) leave(m *member) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	i := slices.Index(g.waiting, m)
	if i >= 0 {
		g.waiting = slices.Delete(g.waiting, i, i+1)
		g.shared(1)
	}
	return i >= 0
}

// markDone subtracts n updates from the outstanding count. The caller must hold g.mu.
func (g *Group) shared(n int) {
	if g.sharing -= n; g.sharing == 0 {
		close(g.landing)
	}
}

// releaseSlot records a finished command's latency, and passes its slot to the next batch or frees it.
func (g *Group) landed(p place) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if now := time.Now(); now.Sub(p.began) > g.usual {
		g.usual += g.usual/8 + time.Millisecond
	} else {
		g.usual -= g.usual / 8
	}
	if g.places[p.index] != p.began {
		return // the slot expired, and another command has taken it
	}
	n := min(len(g.waiting), most)
	if n == 0 {
		g.places[p.index] = time.Time{}
		return
	}
	batch := slices.Clone(g.waiting[:n])
	g.waiting = slices.Delete(g.waiting, 0, n)
	p.began = time.Now()
	g.places[p.index] = p.began
	go g.fly(batch, p)
}

// QueueLen returns the number of updates that are waiting for a slot.
func (g *Group) Waiting() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.waiting)
}

// WaitIdle waits until no update is queued or in flight in a batch, including updates whose callers have
// returned.
func (g *Group) Idle(ctx context.Context) error {
	g.mu.Lock()
	sharing, landing := g.sharing, g.landing
	g.mu.Unlock()
	if sharing == 0 {
		return nil
	}
	select {
	case <-landing:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
