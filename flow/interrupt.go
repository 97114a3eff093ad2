package flow

import (
	"context"
	"errors"
	"sync"

	"github.com/execstore/mongostore/internal/runlog"
)

// This file ends the ctx of attempts with StepOptions.Interruptible. The keeper reads the run for them.

// interruptions holds the running attempts that Cancel or Terminate can interrupt.
type interruptions struct {
	mu            *sync.Mutex                          // activation.stateMu
	interruptible map[*attempt]context.CancelCauseFunc // the attempts in progress
	stopCause     error                                // nil, ErrCancelled or ErrRunEnded
}

func (s *step) isInterruptible() bool { return s.Interruptible && !s.IgnoreCancel }

// isCancellable reports whether a cancellation interrupts the step's next attempt. If the run is cancelled already, a crashed
// process may have begun the step. It is then called with a ctx that has ended, so that it can still report a result.
func (c *Context) mayCancelInterrupt(s *step) bool {
	if !s.isInterruptible() || c.sawCancel {
		return false
	}
	r := c.activation.view.latest()
	if c.mustCancel(r, s.checkpointName) {
		c.activation.interruptions.interrupt(ErrCancelled)
		return true
	}
	return !r.Cancel
}

// begin returns the ctx for an attempt. end must be called when the attempt has returned.
func (i *interruptions) begin(ctx context.Context, t *attempt) (_ context.Context, end func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	i.mu.Lock()
	i.interruptible = withKey(i.interruptible, t, cancel)
	i.mu.Unlock()
	i.interrupt(nil)
	return ctx, func() {
		i.mu.Lock()
		defer i.mu.Unlock()
		delete(i.interruptible, t)
		t.wasInterrupted = errors.Is(context.Cause(ctx), ErrCancelled)
		cancel(nil)
	}
}

// interrupt ends the ctx of the attempts that cause, or an earlier cause, applies to.
func (i *interruptions) interrupt(cause error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if cause != nil && !i.hasRunEndedLocked() {
		i.stopCause = cause
	}
	for t, cancel := range i.interruptible {
		if i.hasRunEndedLocked() || i.stopCause != nil && t.isCancellable {
			cancel(ErrCancelled)
		}
	}
}

func (i *interruptions) hasRunEndedLocked() bool { return errors.Is(i.stopCause, runlog.ErrRunEnded) }

// recordInterruption handles the error of an interrupted attempt. It does not count as an attempt, so it cannot fail the step.
// The next round of retryUntilStored cancels the step.
func (c *Context) recordInterruption(s *step) {
	var hasEnded bool
	if c.activation.locked(func() { hasEnded = c.activation.interruptions.hasRunEndedLocked() }); hasEnded {
		c.stopIf(runlog.ErrRunEnded)
	}
	s.state.Interrupted = false
	c.cancelGuard.attemptFailed()
}
