package flow

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/hook"
)

// runView caches an activation's latest read of its run. Other callers and processes may change the stored run at any time.
type runView struct {
	activation *activation
	isPaused   atomic.Bool // the run or its workflow is paused

	mu                       sync.Mutex // guards the fields below; held during a read or a commit, so that waiting branches reuse its result
	run                      *run       // the newest known version; callers keep the pointer, so never change it in place
	readAt                   time.Time  // when the latest read of the run began, by Config.Clock
	readAtSystemTime         time.Time
	wasReadBeforeCheckpoints bool // the run has not been read again since its checkpoints were loaded
	hasEnded                 bool // a reload has returned ErrRunEnded
	hasResetCrashCount       bool
}

// maxSnapshotAge limits how long an activation can overlook Cancel, Terminate, Pause or a signal between its calls.
const maxSnapshotAge = time.Second

// recentRun returns the run, which the caller must not change. It reads the run again if the last read is old. Unless notBefore is zero,
// the result has every commit that had reached the primary by then. The activation's first load does not prove that, because it reads
// from a majority.
func (v *runView) recentRun(notBefore time.Time) (*run, error) {
	return v.refreshIf(func() bool {
		mayLackCommit := !notBefore.IsZero() && (v.readAt.Before(notBefore) || v.wasReadBeforeCheckpoints)
		return mayLackCommit || max(v.activation.now().Sub(v.readAt), time.Since(v.readAtSystemTime)) > maxSnapshotAge
	})
}

// refresh is like recentRun, but always reads the run.
func (v *runView) refresh() (*run, error) { return v.refreshIf(func() bool { return true }) }

// refreshUnlessReadSince reads the run, unless the latest read began after the given time. That time must come from time.Now, not
// Config.Clock.
func (v *runView) refreshUnlessReadSince(since time.Time) error {
	_, err := v.refreshIf(func() bool { return !v.readAtSystemTime.After(since) })
	return err
}

// refreshIf returns the cached run. If isStale reports true, it first checks the stored version, and loads the whole run if that differs.
func (v *runView) refreshIf(isStale func() bool) (*run, error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if !isStale() {
		return v.run, nil
	}
	if v.hasEnded { // each waiting branch would otherwise confirm the end again, one after the other
		return nil, runlog.ErrRunEnded
	}
	a := v.activation
	now := a.now()
	began := time.Now()
	state, err := retryTransientValue(a, func() (hook.RunState, error) { return a.leases.CheckRun(a.ctx, v.run) })
	if err == nil && state.HasChanged {
		err = v.reloadAfterCheckLocked(a.ctx, state.Version)
	}
	if err == nil && !state.IsPaused && v.isPaused.Load() {
		state.IsPaused, err = a.isWorkflowPaused()
	}
	if err != nil {
		return nil, err
	}
	v.readAt = now
	v.readAtSystemTime = began
	v.wasReadBeforeCheckpoints = false
	if state.LeaseToken != a.event.Token || v.run.isSuspended() { // another activation has taken over
		a.branches.windDown()
	}
	if v.isPaused.Swap(state.IsPaused) != state.IsPaused {
		a.branches.wakeParked()
	}
	return v.run, nil
}

// reloadLocked loads the run after a conflict. The failed commit has already waited until a load can see the conflicting one.
func (v *runView) reloadLocked(ctx context.Context) error {
	return v.loadLocked(ctx, func(r *run) bool { return r.Version < v.run.Version })
}

// reloadAfterCheckLocked loads the run after a check has found another version on the primary, which a lagging majority lacks. If that
// version is not higher than the cached one, the run has been deleted, so no version of it is recent enough.
func (v *runView) reloadAfterCheckLocked(ctx context.Context, seenVersion int64) error {
	return v.loadLocked(ctx, func(r *run) bool { return r.Version < seenVersion || seenVersion <= v.run.Version })
}

// loadLocked replaces the cached run. If an ordinary load may be stale, it waits for a current one.
func (v *runView) loadLocked(ctx context.Context, isStale func(*run) bool) error {
	a := v.activation
	r := new(run)
	err := a.retryTransient(ctx, func() error { return a.runs.Load(ctx, a.initial.ID, r) })
	// A new primary may not show the run yet. ErrRunEnded would then ack the wake event, and leave an unfinished run stuck.
	if errors.Is(err, mongostore.ErrNotFound) || err == nil && (isStale(r) || r.Generation != a.initial.Generation) {
		err = a.retryTransient(ctx, func() error { return a.leases.LoadCurrent(ctx, a.initial.ID, r) })
	}
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return v.endLocked()
	case err != nil:
		return err
	case r.Version < v.run.Version: // with a write concern below majority, the read may still be stale
		return fmt.Errorf("flow: run %q was deleted and started again, or the server is stale", a.initial.ID)
	case !r.isUnfinishedIn(a.initial.Generation):
		return v.endLocked()
	}
	v.run = r
	if r.Cancel {
		a.interruptions.interruptAttempts(ErrCancelled)
	}
	a.branches.wakeParked()
	return nil
}

func (v *runView) endLocked() error {
	v.hasEnded = true
	v.activation.interruptions.interruptAttempts(runlog.ErrRunEnded)
	return runlog.ErrRunEnded
}

// latest returns the run as last read, however long ago.
func (v *runView) latest() *run {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.run
}

// latestWithTime is like latest, and also returns when that read began, by Config.Clock.
func (v *runView) latestWithTime() (_ *run, readAt time.Time) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.run, v.readAt
}

// commitIf calls the function change on a copy of the latest run, and commits the copy if the function reports true. The commit does not
// end the activation. After a conflict, commitIf reloads the run and calls the function again. The commit fails if the lease was lost.
func (v *runView) commitIf(change func(*run) bool) error {
	return v.commitUnderLease(func(r *run) (mustCommit, _ bool, _ error) { return change(r), false, nil })
}

// commitUnderLease is like commitIf, but the function change can also ask to reset the run's crash count. Too many crashes dead-letter the
// wake event.
func (v *runView) commitUnderLease(change func(*run) (mustCommit, resetsCrashCount bool, _ error)) error {
	a := v.activation
	v.mu.Lock()
	defer v.mu.Unlock()
	for {
		r := *v.run
		mustCommit, resetsCrashCount, err := change(&r)
		if err != nil || !mustCommit {
			return err
		}
		if v.hasEnded {
			return runlog.ErrRunEnded
		}
		err = a.retryTransient(a.ctx, func() error { return a.leases.CommitUnderLease(a.ctx, &r, a.event.Token, resetsCrashCount) })
		a.nudgeLimitsIfChanged(&r.Header, v.run.Tickets, r.Tickets, err)
		if err == nil {
			a.announceReplies(v.run, &r)
			v.run = &r
			v.hasResetCrashCount = v.hasResetCrashCount || resetsCrashCount
			return nil
		}
		if !errors.Is(err, mongostore.ErrConflict) {
			return err
		}
		if err := v.reloadLocked(a.ctx); err != nil {
			return err
		}
	}
}

// ignoreErrRunEnded turns ErrRunEnded into nil, because an activation has nothing to commit or retry once its run has ended.
func ignoreErrRunEnded(err error) error {
	if errors.Is(err, runlog.ErrRunEnded) {
		return nil
	}
	return err
}

// confirmHistoryIsComplete checks that the run still existed after its checkpoints were read. Call it before any side effect. If the run
// was deleted during that read, some checkpoints may be missing from the history, and their steps would be repeated.
func (c *Context) confirmHistoryIsComplete() {
	v := &c.activation.view
	_, err := v.refreshIf(func() bool { return v.wasReadBeforeCheckpoints })
	c.stopIf(err)
}

// applyProgressLocked writes the activation's changes into r, which may be a newer version of the run than the workflow function saw. Each
// call below replaces r's maps and slices instead of changing them in place, because other copies of the run share those.
func (a *activation) applyProgressLocked(r *run) {
	a.signals.applyLocked(r)
	a.publisher.applyLocked(r)
	a.applyCancelReceiptLocked(r)
	a.applyReachedExceptionsLocked(r)
	a.tickets.applyLocked(r)
	a.maps.applyLocked(r)
	a.children.applyLocked(r)
	a.applyChildWaitsLocked(r)
	a.applyPeriods(r)
	a.calls.applyLocked(r, a.initial)
	a.attempts.applyLocked(r, !a.calls.hasNewCheckpoint)
}

// saveProgressUnless commits the progress without ending the activation. It skips the commit if isStored reports that the run
// already has what the caller needs, so concurrent callers share one commit. The commit fails if the lease was lost.
func (a *activation) saveProgressUnless(isStored func(*run) bool) error {
	return a.view.commitUnderLease(func(r *run) (mustCommit, resetsCrashCount bool, _ error) {
		if isStored(r) {
			return false, false, nil
		}
		a.locked(func() {
			a.applyProgressLocked(r)
			r.Labels = maps.Clone(a.labels)
			resetsCrashCount = a.calls.hasNewCheckpoint && a.event.Attempt > 1
		})
		return true, resetsCrashCount, a.pipeline.flush() // store the queued checkpoints last, because r may depend on any of them
	})
}

// saveOrYield commits the progress, unless isStored reports that the run already has it. If the commit fails, the branch stops.
func (c *Context) saveOrYield(isStored func(*run) bool) {
	err := c.activation.saveProgressUnless(isStored)
	if errors.Is(err, mongostore.ErrTooLarge) { // end the activation, because only its final commit can shrink the run
		c.restartActivation()
	}
	c.stopIf(err)
}

// isProgressStoredIn reports whether a save would leave r as it is.
func (a *activation) isProgressStoredIn(r *run) bool {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	saved := *r
	a.applyProgressLocked(&saved)
	return maps.Equal(r.Labels, a.labels) && maps.Equal(r.Calls, saved.Calls) && haveSameNumbersAndErrors(r.Signals, saved.Signals) &&
		r.Failing == saved.Failing
}

// haveSameNumbersAndErrors compares two lists of signals. It ignores the payloads, which never change.
func haveSameNumbersAndErrors(a, b []signal) bool {
	return slices.EqualFunc(a, b, func(a, b signal) bool { return a.Number == b.Number && a.Error == b.Error })
}
