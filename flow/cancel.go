package flow

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Cancellation returns when the run was first cancelled, by the canceller's Config.Clock, or the deadline of StartOptions.Timeout if that
// is earlier. reason is empty unless Engine.CancelWith has cancelled the run. A child of StartChild inherits both from its parent. The
// results are zero until a call of this branch has returned ErrCancelled, so they are the same on every replay.
//
// If a process of an earlier release has cancelled the run, reason may be empty and at inexact.
func (c *Context) Cancellation() (at time.Time, reason string) {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	var cause cancellation
	if a := c.activation; c.sawCancel && a.dryRuns.isActive() {
		cause = a.cancellationOf(a.initial)
	} else if c.sawCancel {
		c.stopIf(a.commitTimeout(a.view.latest().pendingDeadline())) // a child with a faster clock can report the deadline first
		c.stopIf(a.view.commitIf(func(r *run) (mustCommit bool) {
			cause, mustCommit = a.cancellationOf(r), r.CurrentCancellation().At.IsZero() // store a missing time, so that all replays agree
			r.Cancelled = cause
			return mustCommit
		}))
	}
	return cause.At, cause.Reason
}

// cancellationOf returns the time and the reason of r's cancellation. If an earlier release has cancelled r without storing them, the time
// is the deadline for a run that has timed out, and otherwise the moment at which a call returned ErrCancelled.
func (a *activation) cancellationOf(r *run) cancellation {
	var at time.Time
	a.locked(func() {
		if r.TimedOut || !r.Cancel {
			at = wait.EarlierDeadline(r.Deadline, r.Parent.Deadline)
		} else if cp := a.history.Get(a.calls.cancelReceiver); cp != nil && cp.Kind == runlog.KindCancelled {
			at = cp.At
		}
	})
	return cmp.Or(r.CurrentCancellation(), cancellation{At: cmp.Or(at, a.now()), ValidIn: r.Generation})
}

// markCancelled cancels r, unless it is cancelled already. If the run's timeout has expired before at, but no engine has noticed that yet,
// the deadline counts as the time of the cancellation. The signals that were sent since the deadline then count as later than it.
func (r *run) markCancelled(at time.Time, reason string) {
	if r.Cancel {
		return
	}
	cause := cancellation{ValidIn: r.Generation, At: at, Reason: reason, FirstLaterSignal: r.LastSignal + 1}
	if r.isPastDeadline(at) {
		cause.At = r.pendingDeadline()
		if i := slices.IndexFunc(r.Signals, func(s signal) bool { return !s.At.Before(cause.At) }); i >= 0 {
			cause.FirstLaterSignal = r.Signals[i].Number
		}
	}
	r.Cancel, r.Cancelled = true, cause
}

// mustCancelBefore reports whether the named wait must return ErrCancelled instead of the signal s, because the cancellation arrived first.
// Without this rule, a run that is cancelled and then approved would see the cancellation if a worker was free in between, but the approval
// if all workers were busy.
func (c *Context) mustCancelBefore(r *run, s signal, name string) bool {
	return c.activation.opts.Strict && !c.activation.signals.precedesCancellation(r, s) && c.mustCancel(r, name)
}

// mustCancel reports whether the current call should return ErrCancelled. A call that a deploy has inserted before a completed step is not
// cancelled. Otherwise the workflow function would return before it replays that step, and would never undo the step's effect.
func (c *Context) mustCancel(r *run, name string) bool {
	return r.Cancel && !c.sawCancel && !c.activation.dryRuns.precedesCheckpoint(c, name)
}

// receiveCancel records that the named call returns ErrCancelled. No later call of the branch does, because that could skip a refund.
func (c *Context) receiveCancel(name string) {
	a := c.activation
	c.sawCancel = true
	a.locked(func() { a.calls.cancelReceiver = cmp.Or(a.calls.cancelReceiver, name) })
}

func (a *activation) applyCancelReceiptLocked(r *run) {
	if call := a.calls.cancelReceiver; call != "" {
		r.CancelReceipt = runformat.CancelReceipt{ValidIn: r.Generation, Call: call}
	}
}

// cancelStep commits the decision to cancel a step, and then inserts its checkpoint. Unlike the insert, the commit fails if the lease is
// lost. Without the commit, a process that has lost the lease could cancel a step that the new lease holder has begun.
func (c *Context) cancelStep(name string, state callState) *checkpoint {
	a := c.activation
	state.Cancelled = true
	a.calls.setPending(name, state)
	c.saveOrYield(func(r *run) bool { return r.Calls[name].Cancelled })
	cp := &checkpoint{Name: name, Kind: runlog.KindCancelled, Attempts: state.Attempts, Role: state.Role}
	return c.storeCheckpoint(c.stampCheckpoint(cp, state.Since))
}

// withoutRepeatedCancel removes the lines of a joined error that only repeat ErrCancelled. Each cancelled branch adds one.
func withoutRepeatedCancel(message string) string {
	var kept []string
	isReported, seen := false, map[string]bool{}
	for line := range strings.SplitSeq(message, "\n") {
		isCancel := strings.HasSuffix(line, ErrCancelled.Error())
		if isCancel && (seen[line] || isReported && line == ErrCancelled.Error()) {
			continue
		}
		kept, seen[line], isReported = append(kept, line), true, isReported || isCancel
	}
	return strings.Join(kept, "\n")
}
