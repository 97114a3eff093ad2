package flow

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Cancellation returns when the run was first cancelled, by the canceller's Config.Clock, or the deadline of StartOptions.Timeout if that
// is earlier. reason is empty unless Engine.CancelWith has cancelled the run. An attached child inherits both from its parent. The
// results are zero until a call of this branch has returned ErrCancelled, so they are the same on every replay.
//
// An older run may be stored without these details. Then reason is empty, and at may be inexact.
func (c *Context) Cancellation() (at time.Time, reason string) {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	var cause cancellation
	if a := c.activation; c.sawCancel && a.isDryRun() {
		cause = a.cancellationOf(a.initial)
	} else if c.sawCancel {
		c.stopIf(a.commitTimeout(a.view.latest().pendingDeadline())) // a child with a faster clock can report the deadline first
		c.stopIf(a.view.commitIf(func(r *run) (mustCommit bool) {
			cause = a.cancellationOf(r)
			mustCommit = r.CurrentCancellation().At.IsZero() // store a missing time, so that all replays agree
			r.Cancelled = cause
			return mustCommit
		}))
	}
	return cause.At, cause.Reason
}

// cancellationOf returns the time and the reason of r's cancellation. If r lacks them, as an older run may, the time is the deadline for a
// run that has timed out, and otherwise the moment at which a call returned ErrCancelled.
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

// markCancelled marks r as cancelled at the given time, unless it is cancelled already. If r's deadline had passed by then, unnoticed by
// any engine, the deadline is stored as the time instead. Signals sent since the deadline then count as sent after the cancellation.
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
	r.Cancel = true
	r.Cancelled = cause
}

// mustCancel reports whether the current call should return ErrCancelled.
func (c *Context) mustCancel(r *run) bool {
	if !r.Cancel || c.sawCancel {
		return false
	}
	c.blockIfCallIsAhead()
	return true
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
	isReported := false
	seen := map[string]bool{}
	for line := range strings.SplitSeq(message, "\n") {
		isCancel := strings.HasSuffix(line, ErrCancelled.Error())
		if isCancel && (seen[line] || isReported && line == ErrCancelled.Error()) {
			continue
		}
		kept = append(kept, line)
		seen[line] = true
		isReported = isReported || isCancel
	}
	return strings.Join(kept, "\n")
}

// cleanState tracks whether the run is clean, which means that every attempt that has begun has a stored outcome. If the run was clean when
// the activation began, a cancellation may skip the next step. Otherwise that step must be attempted; see cancelGuard.
//
// The run stores whether it is clean. A run that waits in Sleep is clean, and a run whose process has crashed is not.
type cleanState struct {
	beganClean bool // the run was clean when the activation began; constant once the run is loaded

	mu                    *sync.Mutex // points to activation.stateMu, which guards the fields below
	unresolvedAttempts    int         // attempts of this activation that have begun and have no recorded outcome
	mayHaveCrashedAttempt bool        // a branch stopped before a step that another process may have begun
}

func (s *cleanState) addUnresolvedAttempts(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unresolvedAttempts += n
}

func (s *cleanState) notePossibleCrashedAttemptLocked() { s.mayHaveCrashedAttempt = true }

// endsCleanLocked reports whether the final commit may mark the run as clean. An activation that has failed cannot make the run
// clean, because it may not have reached the step that a crashed process had begun.
func (s *cleanState) endsCleanLocked(hasFailed bool) bool {
	return s.unresolvedAttempts == 0 && !s.mayHaveCrashedAttempt && (s.beganClean || !hasFailed)
}

// isClean reports whether every attempt that had begun at the run's last commit has a stored outcome. CleanVersion holds the Version at
// which the run was last marked clean. The mark thus ends with any commit that does not renew it.
func (r *run) isClean() bool {
	return r.CleanVersion == r.Version || r.Status != runformat.Running && !r.Blocked.Pending && !r.hasInterruptedRetry() &&
		!r.IsQueuedInDoubt()
}

// hasInterruptedRetry reports whether the run waits to retry a step that has an attempt without a stored outcome. Only a step with
// MayRepeatAfterCrash suspends a run in that state.
func (r *run) hasInterruptedRetry() bool {
	return r.hasPendingCall(func(_ string, call callState) bool { return call.Interrupted })
}

// setCleanVersion records in r whether the run is clean after its next commit. Only a RUNNING or blocked run needs that record. An outdated
// CleanVersion is not reset to 0: that would omit the field from the JSON, which makes the commit decode the whole run again.
func (r *run) setCleanVersion(isClean bool) {
	r.CleanVersion = min(r.CleanVersion, r.Version)
	if isClean && (r.Status == runformat.Running || r.Blocked.Pending) {
		r.CleanVersion = r.Version + 1
	}
}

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
	if c.mustCancel(r) {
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

// interruptAttempts records cause unless it is nil, and then applies the recorded cause to the attempts in progress. ErrRunEnded cancels
// the ctx of every registered attempt, and ErrCancelled only of those with isCancellable.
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
	c.activation.locked(func() { hasEnded = c.activation.interruptions.hasRunEndedLocked() })
	if hasEnded {
		c.stopIf(runlog.ErrRunEnded)
	}
	s.state.Interrupted = false
	c.cancelGuard.attemptFailed()
}

// This section turns StartOptions.Timeout into a cancellation.

// startDeadline starts the run's timeout at the given time, unless the run has no timeout or already has a deadline.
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
		r.Timeout = 0
		r.Deadline = time.Time{}
		r.Parent.Deadline = time.Time{}
	}
	r.Cancel = false
	r.TimedOut = false
	r.Parent.Cancelled = false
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
