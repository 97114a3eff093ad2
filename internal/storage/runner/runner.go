// Package runner schedules deliveries for mongostore.Relay and outbox.Bus. It claims leases on due work,
// hands the work to a pool of workers, and renews the leases meanwhile. policy.go makes the scheduling
// decisions, and the other files carry them out. docs/workers.md describes the resulting behaviour.
package runner

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/base/wait"
)

// Source supplies the work of a Runner. T is a pointer to a lease. The methods are called concurrently. A
// shutdown cancels their contexts shortly after it cancels the handlers, so that leases can be released.
type Source[T comparable] interface {
	// ClaimLeases takes leases on due work. The bool reports whether another claim would probably find more.
	//
	// It is not named Claim, because the linker keeps every method that has the name of a generic interface's method. That
	// would keep Store.Claim in programs that never call it.
	ClaimLeases(ctx context.Context, d Demand) (leases []T, more bool, err error)
	// ClaimOne takes a lease on the work with the given ID, if that work is due.
	ClaimOne(ctx context.Context, id string, d Demand) ([]T, error)
	// Extend renews leases for Config.LeaseFor, and returns those that are lost.
	Extend(ctx context.Context, held []T) (lost []T, err error)
	// ProbeServer sends a write that no locked document can block, to find out whether the server itself is slow.
	// Behind a router it returns nil at once, because one write cannot show that all shards are slow.
	ProbeServer(ctx context.Context) error
	// IsSharded reports whether commands go through a router.
	IsSharded() bool
	// Work delivers the work that the lease covers. It must call job.Done, either before returning or later
	// from another goroutine. The worker takes its next lease as soon as Work returns.
	Work(job *Job, lease T)
	// Release gives up leases that no worker has started. It calls the callback done for each lease, possibly after Release has
	// returned.
	Release(ctx context.Context, leases []T, done func(T))
	// Describe returns the scheduling attributes of a lease.
	Describe(lease T) Item
	// Notify wakes other processes to claim due work. It must not block.
	Notify()
}

// Config configures a Runner. Only Batch, MinClaimInterval and IdleDelay are optional.
type Config struct {
	Workers                          int
	Batch                            int // maximum leases per claim; 0 means defaultMaxClaimSize
	PollEvery, LeaseFor, StopTimeout time.Duration
	StuckAfter                       time.Duration    // handler calls that take longer are logged; negative disables this
	Now                              func() time.Time // clock for StuckAfter
	ErrLost                          error            // cancellation cause of a job's context when its lease is lost
	Suspects                         *Suspects
	Logger                           *slog.Logger

	// MinClaimInterval is the minimum time between the starts of two claims while any worker is busy. Work that arrives
	// in that time is claimed together, which saves commands. A backlog is claimed without this delay.
	MinClaimInterval time.Duration
	// IdleDelay, if not nil, chooses how long to sleep after a poll that found no work. It is passed the default delay.
	IdleDelay func(ctx context.Context, usual time.Duration) time.Duration
}

// DefaultLeaseFor is the default duration of every lease.
const DefaultLeaseFor = 30 * time.Second

// ErrStopped is the cancellation cause of a job's context if a shutdown takes longer than StopTimeout.
var ErrStopped = errors.New("cancelled by shutdown: StopTimeout has elapsed")

// ErrRunning is returned by Run and Drain if the Runner is already running.
var ErrRunning = errors.New("runner is already running")

// After a shutdown has cancelled the handlers, database commands get these two grace periods in turn. Their
// sum must stay below two seconds, as the documentation of Relay.Run promises.
const (
	inFlightWriteTimeout = 400 * time.Millisecond  // for in-flight claims and handler writes
	leaseCleanupTimeout  = 1400 * time.Millisecond // for the writes that then finish or release the leases
)

// StopLimit returns how long after the start of a shutdown a Runner may still send database commands.
func StopLimit(stopTimeout time.Duration) time.Duration {
	return max(stopTimeout, stopTimeout+inFlightWriteTimeout+leaseCleanupTimeout) // max guards against overflow of the sum
}

// Runner processes the work of a Source on a pool of workers. A single goroutine claims for all workers,
// because several would mostly compete for the same work.
type Runner[T comparable] struct {
	source Source[T]
	cfg    Config

	mu                             sync.Mutex
	active                         *activeRunner[T] // nil unless Run or Drain is in progress
	heldLeases                     map[T]*heldLease[T]
	heldLeasesByID                 map[string]*heldLease[T]
	idsFromWakeCalls               []string      // IDs passed to Wake, at most maxWakeRequestIDs
	earliestDueTimeToNotifyPeersOf time.Time     // due time of the oldest work that other processes have not been notified of; zero if none
	nextPollAt                     time.Time     // zero while a poll is in progress
	wakeSignal                     chan struct{} // signaled by Wake
	pollRescheduled                chan struct{} // signaled when nextPollAt moves earlier
	workerCapacityChanged          chan struct{} // signaled when the workers may be able to take more work
	drainSignal                    chan struct{} // signaled by WakeDrain
}

// New returns a Runner for source.
func New[T comparable](source Source[T], cfg Config) *Runner[T] {
	return &Runner[T]{
		source: source, cfg: cfg, heldLeases: map[T]*heldLease[T]{}, heldLeasesByID: map[string]*heldLease[T]{},
		wakeSignal: make(chan struct{}, 1), pollRescheduled: make(chan struct{}, 1), workerCapacityChanged: make(chan struct{}, 1),
		drainSignal: make(chan struct{}, 1),
	}
}

// Run processes work until ctx ends. It then releases the leases that have not started, cancels running
// handlers after StopTimeout, and waits for them to return.
func (r *Runner[T]) Run(ctx context.Context) error {
	return r.run(ctx, false, func(st *activeRunner[T]) error {
		st.claimLoop(ctx)
		return nil
	})
}

// Drain processes work until nothing is due. It stops at the first claim error and returns it.
func (r *Runner[T]) Drain(ctx context.Context) error {
	return r.run(ctx, true, func(st *activeRunner[T]) error { return st.claimUntilIdle(ctx) })
}

// RetryPeriod returns how long to retry a write under a lease after transient errors. That is normally LeaseFor. In
// Drain it is at most DefaultLeaseFor: with a lease of an hour, an outage would otherwise keep Drain from returning for
// that hour.
func (r *Runner[T]) RetryPeriod() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.active != nil && r.active.isDrain {
		return min(r.cfg.LeaseFor, DefaultLeaseFor)
	}
	return r.cfg.LeaseFor
}

// activeRunner is the state of a Runner during one call of Run or Drain.
type activeRunner[T comparable] struct {
	*Runner[T]
	*shutdownContexts
	isDrain                bool
	policy                 *schedulingPolicy[*heldLease[T]]
	activeLeasesAndWorkers sync.WaitGroup // counts held leases, reservations and worker goroutines
	dispatchTimer          *time.Timer    // calls dispatchLeases at nextDispatchAt
	nextDispatchAt         time.Time
	writeLatency           atomic.Int64  // duration of the latest claim or renewal, in nanoseconds
	earlyRenewalSignal     chan struct{} // signaled if a slow claim or a failed renewal has made leases due early
	rateLimitedLog         *slog.Logger
}

// shutdownContexts holds the contexts of one call of Run or Drain, in the order in which a shutdown cancels them.
type shutdownContexts struct {
	callerCtx        context.Context // the caller's context; no handler starts after it ends
	handlerCtx       context.Context // for handlers; ends StopTimeout after callerCtx
	inFlightWriteCtx context.Context // for in-flight claims and writes; ends inFlightWriteTimeout after handlerCtx
	leaseCleanupCtx  context.Context // for finishing leases; ends leaseCleanupTimeout after inFlightWriteCtx
}

// newShutdownContexts returns the contexts for a graceful shutdown, which begins when ctx ends. Handlers then have the
// given timeout to finish. Call unwatch when the runner has stopped. That call leaves the contexts uncancelled, because background
// writes may still be using them.
func newShutdownContexts(ctx context.Context, timeout time.Duration) (s *shutdownContexts, unwatch func() bool) {
	cleaning, endCleaning := context.WithCancelCause(context.WithoutCancel(ctx))
	resolving, endResolving := context.WithCancelCause(cleaning)
	s = &shutdownContexts{callerCtx: ctx, inFlightWriteCtx: wait.WithLimit(resolving, resolving), leaseCleanupCtx: wait.WithLimit(cleaning, cleaning)}
	var endHandling context.CancelCauseFunc
	s.handlerCtx, endHandling = context.WithCancelCause(mongox.InHandler(s.inFlightWriteCtx))
	return s, context.AfterFunc(ctx, func() {
		time.AfterFunc(timeout, func() {
			endHandling(ErrStopped)
			time.AfterFunc(inFlightWriteTimeout, func() { endResolving(ErrStopped) })
			time.AfterFunc(inFlightWriteTimeout+leaseCleanupTimeout, func() { endCleaning(ErrStopped) })
		})
	})
}

func (r *Runner[T]) run(ctx context.Context, isDrain bool, claimWork func(*activeRunner[T]) error) error {
	stop, unwatch := newShutdownContexts(ctx, r.cfg.StopTimeout)
	defer unwatch()
	st := &activeRunner[T]{
		Runner: r, shutdownContexts: stop, policy: newSchedulingPolicy[*heldLease[T]](r.cfg), earlyRenewalSignal: make(chan struct{}, 1),
		rateLimitedLog: texts.RateLimited(r.cfg.Logger), isDrain: isDrain,
	}
	if !r.trySetActive(st) {
		return ErrRunning
	}
	defer r.clearActive()
	st.dispatchTimer = time.AfterFunc(time.Hour, st.dispatchLeases)
	defer st.dispatchTimer.Stop()
	defer context.AfterFunc(ctx, st.dispatchLeases)() // release queued leases as soon as ctx ends, even if claimWork is waiting for the server

	var background sync.WaitGroup
	renewCtx, stopRenewing := context.WithCancel(context.WithoutCancel(ctx)) // a handler that outlives ctx still needs its lease renewed
	background.Go(func() { st.renewLeasesLoop(renewCtx) })
	background.Go(func() { st.watchLongRunningAttempts(renewCtx) })

	err := claimWork(st)
	st.setCaughtUp(false) // makes Reserve fail, so that no commit adds a lease during the Wait below
	st.activeLeasesAndWorkers.Wait()
	stopRenewing()
	background.Wait()
	return err
}

func (r *Runner[T]) trySetActive(st *activeRunner[T]) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.active != nil {
		return false
	}
	r.active = st
	r.idsFromWakeCalls = nil
	r.earliestDueTimeToNotifyPeersOf = time.Time{}
	return true
}

func (r *Runner[T]) clearActive() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.active = nil
}
