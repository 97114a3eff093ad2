package flow

import (
	"context"
	"errors"

	"github.com/execstore/mongostore/internal/runlog"
)

// This file ends the ctx of attempts with StepOptions.Interruptible. The keeper reads the run for them.

// interruptions is guarded by activation.stateMu.
type interruptions struct {
	interruptible map[*attempt]context.CancelCauseFunc // the attempts in progress
	stopCause     error                                // nil, ErrCancelled or ErrRunEnded
}

func (s *step) isInterruptible() bool { return s.Interruptible && !s.IgnoreCancel }

// yieldsToCancel reports whether a cancellation interrupts the step's next attempt. If the run is cancelled already, a crashed
// process may have begun the step. It is then called with a ctx that has ended, so that it can still report a result.
func (c *Context) yieldsToCancel(s *step) bool {
	if !s.isInterruptible() || c.sawCancel {
		return false
	}
	r := c.activation.latest()
	if c.mustCancel(r, s.checkpointName) {
		c.activation.interruptAttempts(ErrCancelled)
		return true
	}
	return !r.Cancel
}

// beginInterruptible returns the ctx for an attempt. end must be called when the attempt has returned.
func (a *activation) beginInterruptible(ctx context.Context, t *attempt) (_ context.Context, end func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	a.locked(func() { a.interruptible = withKey(a.interruptible, t, cancel) })
	a.interruptAttempts(nil)
	a.wakeKeeper()
	return ctx, func() {
		a.locked(func() { delete(a.interruptible, t) })
		t.wasInterrupted = errors.Is(context.Cause(ctx), ErrCancelled)
		cancel(nil)
	}
}

// interruptAttempts ends the ctx of the attempts that cause, or an earlier cause, applies to.
func (a *activation) interruptAttempts(cause error) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if cause != nil && !a.hasRunEnded() {
		a.stopCause = cause
	}
	for t, cancel := range a.interruptible {
		if a.hasRunEnded() || a.stopCause != nil && t.yieldsToCancel {
			cancel(ErrCancelled)
		}
	}
}

func (i *interruptions) hasRunEnded() bool { return errors.Is(i.stopCause, runlog.ErrRunEnded) }

// recordInterruption handles the error of an interrupted attempt. It does not count as an attempt, so it cannot fail the step.
// The next round of retryUntilStored cancels the step.
func (c *Context) recordInterruption(s *step) {
	var hasEnded bool
	if c.activation.locked(func() { hasEnded = c.activation.hasRunEnded() }); hasEnded {
		c.stopIf(runlog.ErrRunEnded)
	}
	s.state.Interrupted = false
	c.cancelGuard.attemptFailed()
}
