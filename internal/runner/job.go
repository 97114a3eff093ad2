package runner

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

// Job is a worker's view of one lease.
type Job struct {
	ctx     context.Context
	cancel  context.CancelCauseFunc
	stop    *stop
	now     func() time.Time
	done    func(due bool)
	attempt atomic.Pointer[attempt] // nil: no handler is running
}

// Context is for handlers. It ends with cause Config.Lost when the lease cannot be trusted any more,
// and with ErrStopped when the run's context ended StopTimeout ago.
func (j *Job) Context() context.Context { return j.ctx }

// MayStart reports whether a handler may be called: the lease is trusted, and the run is not stopping.
func (j *Job) MayStart() bool { return j.ctx.Err() == nil && j.stop.starting.Err() == nil }

// Lost reports whether the lease cannot be trusted any more.
func (j *Job) Lost() bool { return j.ctx.Err() != nil && !errors.Is(context.Cause(j.ctx), ErrStopped) }

// Cleanup is the context of the writes that end the lease. A handler that has outlasted the stop
// gets cleanupTimeout for them too.
func (j *Job) Cleanup() context.Context {
	if j.stop.resolving.Err() == nil {
		return j.stop.cleaning
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(j.ctx))
	time.AfterFunc(cleanupTimeout, cancel)
	return wait.WithLimit(ctx, ctx)
}

// DoneButDue is Done for a lease whose work is due again, here or in another process.
func (j *Job) DoneButDue() { j.done(true) }

// Done must be called once, when the lease has ended.
func (j *Job) Done() { j.done(false) }
