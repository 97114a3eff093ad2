// Package groupcommit lets the updates of many callers share commands. An update that finds no
// place among the commands on their way waits, and goes with all others that have waited in one
// command: under load the server then parses, locks and journals once for many.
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

// most is how many updates one command has at most.
const most = 100

// Config is what a Group works with. Places and the durations have defaults.
type Config struct {
	Coll       *mongox.DurableCollection
	Bounded    func(context.Context) (context.Context, context.CancelFunc) // limits one command
	Standalone func(context.Context) bool                                  // whether the server is one

	// Places is how many commands may be on their way while others wait to share the next one.
	// More would only wait for a processor. Defaults to two for each processor.
	Places int
	// Busy is how long a command keeps its place. One that takes longer waits for a lock or the
	// disk, not for a processor, so another may start. Defaults to 100 ms.
	Busy time.Duration
	// Slow is the least time after which an update stops waiting for others. Defaults to 250 ms.
	Slow time.Duration
	// NewTimer starts the timer for Slow. Nil is time.NewTimer.
	NewTimer func(time.Duration) *time.Timer
}

// Group lets updates of one collection share commands. It is safe for concurrent use.
type Group struct {
	Config

	mu      sync.Mutex
	usual   time.Duration // that a command takes: half of them take longer
	places  []time.Time   // when the command in each place began; zero: the place is free
	waiting []*member
	sharing int           // updates that wait, or are on their way in a shared command
	landing chan struct{} // closed when there are none any more
}

// place is what a command on its way has, until it comes back or has lost it.
type place struct {
	index int
	began time.Time
}

// member is an update that shares its command.
type member struct {
	filter, update bson.Raw
	ctx            context.Context // for its values
	answer         chan Answer     // has room for it
}

// New makes a Group.
func New(cfg Config) *Group {
	cfg.Places = cmp.Or(cfg.Places, max(4, 2*runtime.GOMAXPROCS(0)))
	cfg.Busy = cmp.Or(cfg.Busy, 100*time.Millisecond)
	cfg.Slow = cmp.Or(cfg.Slow, 250*time.Millisecond)
	if cfg.NewTimer == nil {
		cfg.NewTimer = time.NewTimer
	}
	return &Group{Config: cfg, places: make([]time.Time, cfg.Places)}
}

// HeldUp is the error of an update that was sent and has no answer yet, because another document
// of the same command may be locked.
type HeldUp struct {
	answer chan Answer
	cause  error
}

// Error gives the reason why nobody waits for the answer any more.
func (e *HeldUp) Error() string { return "no answer yet: " + e.cause.Error() }

// Unwrap gives the same.
func (e *HeldUp) Unwrap() error { return e.cause }

// Matched reports, without waiting, that the answer has come and the update was applied. It is false
// for a nil e.
func (e *HeldUp) Matched() bool {
	if e == nil {
		return false
	}
	select {
	case got := <-e.answer:
		e.answer <- got // for Wait
		return got.Matched
	default:
		return false
	}
}

// Wait gives the answer, or one with e as its error if ctx ends first.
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

// Update sends an update and reports whether a document matched. Returns a *HeldUp if the update
// was sent, and ctx has ended or others have taken too long before its answer came.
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
			// On a standalone no transaction can have locked a document: to send again
			// would only give a slow server more to do.
			if !g.Standalone(ctx) {
				return false, &HeldUp{answer: m.answer, cause: errSlow}
			}
		}
	}
}

// alone sends an update in a command of its own.
func (g *Group) alone(ctx context.Context, filter, update bson.Raw) (matched bool, err error) {
	res, err := g.Coll.UpdateOne(ctx, filter, update)
	return err == nil && res.MatchedCount == 1, err
}

// patience is how long an update waits for others.
func (g *Group) patience() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return max(g.Slow, 4*g.usual)
}

// join gives m a place, or makes it wait for others.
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

// leave takes m back, and reports whether it was not sent yet.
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

// shared counts out updates that share no command any more.
func (g *Group) shared(n int) {
	if g.sharing -= n; g.sharing == 0 {
		close(g.landing)
	}
}

// landed gives the place of a command that came back to those who have waited for one.
func (g *Group) landed(p place) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if now := time.Now(); now.Sub(p.began) > g.usual {
		g.usual += g.usual/8 + time.Millisecond
	} else {
		g.usual -= g.usual / 8
	}
	if g.places[p.index] != p.began {
		return // it took long, and another has the place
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

// Waiting is how many updates wait for a place.
func (g *Group) Waiting() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.waiting)
}

// Idle waits until no update shares a command, also one that nobody waits for any more.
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
