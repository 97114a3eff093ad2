package flow

import (
	"context"
	"errors"
	"sync"

	"github.com/execstore/mongostore/internal/runs/runlog"
)

// interruptions cancels the ctx of running steps that have StepOptions.Interruptible, once their run is cancelled or has ended.
type interruptions struct {
	mu              *sync.Mutex                          // points to activation.stateMu, which guards the other fields
	cancelByAttempt map[*attempt]context.CancelCauseFunc // the function that ends the ctx of each attempt in progress
	interruptCause  error                                // why attempts are interrupted: ErrCancelled, ErrRunEnded, or nil if they are not
}

func (s *step) isInterruptible() bool { return s.Interruptible && !s.IgnoreCancel }

// isInterruptibleByCancel reports whether a cancellation ends the ctx of the step's next attempt. A cancelled run still attempts a step
// that a crashed process may have begun. That attempt begins with a cancelled ctx, but the step can still return an existing result.
func (c *Context) isInterruptibleByCancel(s *step) bool {
	if !s.isInterruptible() || c.sawCancel {
		return false
	}
	r := c.activation.view.latest()
	if c.mustCancel(r, s.checkpointName) {
		c.activation.interruptions.interruptAttempts(ErrCancelled)
		return true
	}
	return !r.Cancel
}

// registerAttempt returns the ctx for an attempt. end must be called when the attempt has returned.
func (i *interruptions) registerAttempt(ctx context.Context, t *attempt) (_ context.Context, end func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	i.mu.Lock()
	i.cancelByAttempt = withKey(i.cancelByAttempt, t, cancel)
	i.mu.Unlock()
	i.interruptAttempts(nil)
	return ctx, func() {
		i.mu.Lock()
		defer i.mu.Unlock()
		delete(i.cancelByAttempt, t)
		t.wasInterrupted = errors.Is(context.Cause(ctx), ErrCancelled)
		cancel(nil)
	}
}

// interruptAttempts records cause unless it is nil. ErrRunEnded interrupts all attempts, and ErrCancelled only those with isCancellable.
func (i *interruptions) interruptAttempts(cause error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if cause != nil && !i.hasRunEndedLocked() {
		i.interruptCause = cause
	}
	for t, cancel := range i.cancelByAttempt {
		if i.hasRunEndedLocked() || i.interruptCause != nil && t.isCancellable {
			cancel(ErrCancelled)
		}
	}
}

func (i *interruptions) hasRunEndedLocked() bool {
	return errors.Is(i.interruptCause, runlog.ErrRunEnded)
}

// recordInterruption handles an attempt that returned an error after it was interrupted. The attempt does not count as a failure, so it
// cannot fail the step. Instead, the loop in retryUntilStored cancels the step in its next iteration.
func (c *Context) recordInterruption(s *step) {
	var hasEnded bool
	if c.activation.locked(func() { hasEnded = c.activation.interruptions.hasRunEndedLocked() }); hasEnded {
		c.stopIf(runlog.ErrRunEnded)
	}
	s.state.Interrupted = false
	c.cancelGuard.attemptFailed()
}
