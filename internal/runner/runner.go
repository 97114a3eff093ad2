// Package runner is the scheduler of the relay and of the bus. It claims leases from a source, runs
// them on workers, renews them, and releases those that it does not start. policy.go makes the
// decisions; the other files carry them out.
package runner

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

// Source is what a Runner drains. T is a pointer to a lease. All methods are called concurrently,
// with contexts that outlast the runner's by a little more than StopTimeout.
type Source[T comparable] interface {
	// Claim leases due work. more reports that another claim would probably find some too.
	Claim(ctx context.Context, d Demand) (leases []T, more bool, err error)
	// ClaimOne leases the work that Wake has named, if it is due.
	ClaimOne(ctx context.Context, id string, d Demand) ([]T, error)
	// Extend renews leases and returns those that are lost.
	Extend(ctx context.Context, held []T) (lost []T, err error)
	// Work delivers a lease and ends it. It may return before job.Done is called, so that the
	// worker takes the next lease.
	Work(job *Job, lease T)
	// Release ends leases that were not started, and calls done for each, possibly after it has returned.
	Release(ctx context.Context, leases []T, done func(T))
	// Describe returns what the scheduler has to know about a lease.
	Describe(lease T) Item
	// Notify wakes other processes, because due work is left for them. It must not block.
	Notify()
}

// Config says how a Runner works. Only Batch and Rest are optional.
type Config struct {
	Workers                          int
	Batch                            int // the largest claim; 0 is adaptiveBatch
	PollEvery, LeaseFor, StopTimeout time.Duration
	StuckAfter                       time.Duration    // when an attempt is reported as long-running; negative: never
	Now                              func() time.Time // the clock of StuckAfter
	Lost                             error            // the cause that a job's context ends with when its lease is lost
	Suspects                         *Suspects
	Logger                           *slog.Logger

	// Rest is how long the runner sleeps after it has found nothing to do, given how long that
	// usually is. Nil: that long.
	Rest func(ctx context.Context, usual time.Duration) time.Duration
}

// ErrStopped is the cause that a job's context ends with StopTimeout after Run's.
var ErrStopped = errors.New("the relay stops")

// ErrRunning is returned where a Runner runs already.
var ErrRunning = errors.New("is running already")

// What follows StopTimeout. Together they stay below the two seconds that Run promises.
const (
	resolveTimeout = 400 * time.Millisecond  // for claims, and writes of handlers, that are in flight
	cleanupTimeout = 1400 * time.Millisecond // then for ending the leases
)

// StopLimit is how long after the end of its context a run still sends commands.
func StopLimit(stopTimeout time.Duration) time.Duration {
	return max(stopTimeout, stopTimeout+resolveTimeout+cleanupTimeout) // the sum may overflow
}

// Runner drains a source with some workers. One claimer feeds them all, because several would
// mostly compete for the same work.
type Runner[T comparable] struct {
	source Source[T]
	cfg    Config

	mu          sync.Mutex
	running     bool
	held        map[T]*hold[T]
	byID        map[string]*hold[T]
	woken       []string      // what is said to be due, at most wakesKept
	unannounced time.Time     // see NotifyIfDelayed; zero: nothing is
	next        time.Time     // when the claimer polls next; zero: it is polling
	wake        chan struct{} // holds one when Wake was called
	sooner      chan struct{} // holds one when next was moved
	changed     chan struct{} // holds one when the policy's demand may have grown
}

// New makes a Runner.
func New[T comparable](source Source[T], cfg Config) *Runner[T] {
	return &Runner[T]{
		source: source, cfg: cfg, held: map[T]*hold[T]{}, byID: map[string]*hold[T]{},
		wake: make(chan struct{}, 1), sooner: make(chan struct{}, 1), changed: make(chan struct{}, 1),
	}
}

// Run works until ctx ends. Then it releases the leases that have not started, gives the others
// StopTimeout, and waits for their handlers.
func (r *Runner[T]) Run(ctx context.Context) error {
	return r.run(ctx, func(st *stage[T]) error {
		st.claimUntil(ctx)
		return nil
	})
}

// Drain works until nothing is due, and returns the first error of a claim.
func (r *Runner[T]) Drain(ctx context.Context) error {
	return r.run(ctx, func(st *stage[T]) error { return st.claimAll(ctx) })
}

// stage is one run.
type stage[T comparable] struct {
	*Runner[T]
	*stop
	policy   *policy[*hold[T]]
	active   sync.WaitGroup // leases and workers
	timer    *time.Timer    // calls dispatch at deadline
	deadline time.Time
	late     chan struct{} // holds one when a slow claim's leases cannot wait for the next heartbeat
}

// stop holds the contexts of a run, in the order in which they end.
type stop struct {
	starting  context.Context // the run's own: nothing starts after it
	handling  context.Context // StopTimeout later
	resolving context.Context // resolveTimeout later
	cleaning  context.Context // cleanupTimeout later
}

// newStop leaves the contexts open after the run, for writes that continue in the background.
func newStop(ctx context.Context, timeout time.Duration) (s *stop, unwatch func() bool) {
	cleaning, endCleaning := context.WithCancelCause(context.WithoutCancel(ctx))
	resolving, endResolving := context.WithCancelCause(cleaning)
	s = &stop{starting: ctx, resolving: wait.WithLimit(resolving, resolving), cleaning: wait.WithLimit(cleaning, cleaning)}
	var endHandling context.CancelCauseFunc
	s.handling, endHandling = context.WithCancelCause(s.resolving)
	return s, context.AfterFunc(ctx, func() {
		time.AfterFunc(timeout, func() {
			endHandling(ErrStopped)
			time.AfterFunc(resolveTimeout, func() { endResolving(ErrStopped) })
			time.AfterFunc(resolveTimeout+cleanupTimeout, func() { endCleaning(ErrStopped) })
		})
	})
}

func (r *Runner[T]) run(ctx context.Context, claims func(*stage[T]) error) error {
	if !r.begin() {
		return ErrRunning
	}
	defer r.end()
	stop, unwatch := newStop(ctx, r.cfg.StopTimeout)
	defer unwatch()
	st := &stage[T]{Runner: r, stop: stop, policy: newPolicy[*hold[T]](r.cfg), late: make(chan struct{}, 1)}
	st.timer = time.AfterFunc(time.Hour, st.dispatch)
	defer st.timer.Stop()
	defer context.AfterFunc(ctx, st.dispatch)() // the claimer may be waiting for the server

	var background sync.WaitGroup
	beating, still := context.WithCancel(context.WithoutCancel(ctx)) // a handler that goes on too long still holds its lease
	background.Go(func() { st.heartbeat(beating) })
	background.Go(func() { st.watchAttempts(beating) })

	err := claims(st)
	st.active.Wait()
	still()
	background.Wait()
	return err
}

func (r *Runner[T]) begin() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.running {
		return false
	}
	r.running, r.woken, r.unannounced = true, nil, time.Time{}
	return true
}

func (r *Runner[T]) end() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.running = false
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
