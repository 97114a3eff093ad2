package runner

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// Job represents a worker's processing of one lease.
type Job struct {
	ctx             context.Context
	cancel          context.CancelCauseFunc
	shutdown        *shutdownContexts
	clock           func() time.Time
	onLeaseFinished func(due bool)
	leftNoWork      bool
	currentAttempt  atomic.Pointer[handlerAttempt] // nil while no handler is running
}

// Context returns the context for handlers. It is cancelled with cause Config.ErrLost if the lease may have
// been lost, and with cause ErrStopped if a shutdown takes longer than Config.StopTimeout.
func (j *Job) Context() context.Context { return j.ctx }

// MayStart reports whether a handler may be called: the lease is still valid and the runner is not stopping.
func (j *Job) MayStart() bool { return j.ctx.Err() == nil && j.shutdown.callerCtx.Err() == nil }

// Lost reports whether the lease may have been lost to another process.
func (j *Job) Lost() bool { return j.ctx.Err() != nil && !errors.Is(context.Cause(j.ctx), ErrStopped) }

// CleanupContext returns the context for the writes that complete or release the lease. During a shutdown it
// outlasts the handler by at least leaseCleanupTimeout, so that the handler's result can still be saved.
func (j *Job) CleanupContext() context.Context {
	if j.shutdown.inFlightWriteCtx.Err() == nil {
		return j.shutdown.leaseCleanupCtx
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(j.ctx))
	time.AfterFunc(leaseCleanupTimeout, cancel)
	return wait.WithLimit(ctx, ctx)
}

// DoneButDue is like Done, but for work that must be claimed again at once, for example because a shutdown
// interrupted it.
func (j *Job) DoneButDue() { j.onLeaseFinished(true) }

// DoneAndEmpty is like Done, but for a lease that has left no work, not even for later. It skips the poll that normally
// follows a job. Under load that poll is slow: each finished lease leaves a deleted index key at the time when it
// would have expired, and a poll for the next due time must step over all those keys.
func (j *Job) DoneAndEmpty() {
	j.leftNoWork = true
	j.Done()
}

// Done reports that the lease is finished. Done or one of its variants must be called exactly once.
func (j *Job) Done() { j.onLeaseFinished(false) }
