package flow

import (
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file turns StartOptions.Timeout into a cancellation.

// startDeadline sets the run's deadline to from plus its timeout, unless it has a deadline already.
func (r *run) startDeadline(from time.Time) {
	if r.Timeout > 0 && r.Deadline.IsZero() {
		r.Deadline = roundUpForTimer(from.Add(r.Timeout))
	}
}

// pendingDeadline returns when the run times out, or zero if it has no deadline, is cancelled or is undoing. An attached child enforces its
// parent's deadline too. The parent would need a free worker to cancel the child, and its children may be occupying all workers.
func (r *run) pendingDeadline() time.Time {
	if r.Cancel || r.IsUndoing() {
		return time.Time{}
	}
	return wait.EarlierDeadline(r.Deadline, r.Parent.Deadline)
}

func (r *run) isPastDeadline(now time.Time) bool {
	deadline := r.pendingDeadline()
	return !deadline.IsZero() && !now.Before(deadline)
}

func (r *run) markTimedOut() {
	r.markCancelled(r.pendingDeadline(), "")
	r.TimedOut = true
}

// clearCancellation clears the cancellation of a run that continues. It removes an expired deadline, which would cancel the run again.
func (r *run) clearCancellation() {
	if r.TimedOut {
		r.Timeout, r.Deadline, r.Parent.Deadline = 0, time.Time{}, time.Time{}
	}
	r.Cancel, r.TimedOut, r.Parent.Cancelled = false, false, false
}

// pendingDelayAndDeadline returns Pending entries for the run's start time and its deadline, if those still apply.
func (r *run) pendingDelayAndDeadline() (pending []Pending) {
	since := r.generations()[0].Timestamp()
	if r.isDelayed() {
		pending = append(pending, Pending{Name: runformat.StartCall, Since: since, Until: r.StartAt})
	}
	if deadline := r.pendingDeadline(); !deadline.IsZero() {
		pending = append(pending, Pending{Name: runformat.DeadlineCall, Since: since, Until: deadline})
	}
	return pending
}

// enforceDeadlineAndCancel cancels the run if its deadline has passed, and passes any cancellation on to its children. It returns r or a
// newer version. The timeout is committed before any call sees it, or else an engine with a slower clock could replay the run as if it had
// not timed out.
func (a *activation) enforceDeadlineAndCancel(r *run) (*run, error) {
	if !r.pendingDeadline().IsZero() && r.isPastDeadline(a.now()) {
		if err := a.commitTimeout(a.now()); err != nil {
			return nil, err
		}
		r = a.view.latest()
	}
	return r, a.children.passOnCancellation(r)
}

func (a *activation) commitTimeout(now time.Time) error {
	err := a.view.commitIf(func(r *run) bool {
		if !r.isPastDeadline(now) {
			return false
		}
		r.markTimedOut()
		r.Parent.Cancelled = !r.Parent.Deadline.IsZero() && !now.Before(r.Parent.Deadline)
		r.Wakeups++ // forces another activation, because a branch that has already stopped at a wait must also see the cancellation
		return true
	})
	if err == nil && a.view.latest().Cancel {
		a.interruptions.interruptAttempts(ErrCancelled)
		a.branches.wakeParked()
	}
	return err
}
