package flow

import (
	"context"
	"errors"
	"fmt"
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
	isPaused   atomic.Bool

	mu                       sync.Mutex // guards the fields below; held during a read or a commit, so that waiting branches reuse its result
	run                      *run       // the newest known version; callers keep the pointer, so never change it in place
	readAt                   time.Time  // when the latest read of the run began, by Config.Clock
	readAtSystemTime         time.Time
	wasReadBeforeCheckpoints bool // the run has not been read again since its checkpoints were loaded
	hasResetCrashCount       bool
	mayHaveResetCrashCount   bool // like hasResetCrashCount, but also set if the commit's outcome is unknown
}

// maxSnapshotAge limits how long an activation can overlook Cancel, Terminate, Pause or a signal between its calls.
const maxSnapshotAge = time.Second

// recentRun returns the run, which the caller must not change. It reads the run again if the last read is old, or
// began before notBefore.
func (v *runView) recentRun(notBefore time.Time) (*run, error) {
	return v.refreshIf(func() bool {
		return v.readAt.Before(notBefore) || max(v.activation.now().Sub(v.readAt), time.Since(v.readAtSystemTime)) > maxSnapshotAge
	})
}

// refresh is like recentRun, but always reads the run.
func (v *runView) refresh() (*run, error) { return v.refreshIf(func() bool { return true }) }

// refreshUnlessReadSince reads the run, unless another branch has begun a later read. since must come from time.Now, not Config.Clock.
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
	a := v.activation
	now, began := a.now(), time.Now()
	state, err := retryTransientValue(a, func() (hook.RunState, error) { return a.leases.CheckRun(a.ctx, v.run) })
	if err == nil && state.HasChanged {
		err = v.reloadLocked(a.ctx)
	}
	if err != nil {
		return nil, err
	}
	v.readAt, v.readAtSystemTime, v.wasReadBeforeCheckpoints = now, began, false
	if state.LeaseToken != a.event.Token || v.run.isSuspended() { // another activation has taken over
		a.branches.windDown()
	}
	if v.isPaused.Swap(state.IsPaused) != state.IsPaused {
		a.branches.wakeParked()
	}
	return v.run, nil
}

func (v *runView) reloadLocked(ctx context.Context) error {
	a := v.activation
	r := new(run)
	err := a.retryTransient(ctx, func() error { return a.runs.Load(ctx, a.initial.ID, r) })
	// A new primary may not show the run yet. ErrRunEnded would then ack the wake event, and leave an unfinished run stuck.
	if errors.Is(err, mongostore.ErrNotFound) || err == nil && (r.Version < v.run.Version || r.Generation != a.initial.Generation) {
		err = a.retryTransient(ctx, func() error { return a.leases.LoadCurrent(ctx, a.initial.ID, r) })
	}
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		a.interruptions.interruptAttempts(runlog.ErrRunEnded)
		return runlog.ErrRunEnded
	case err != nil:
		return err
	case r.Version < v.run.Version: // with a write concern below majority, the read may still be stale
		return fmt.Errorf("flow: run %q was deleted and started again, or the server is stale", a.initial.ID)
	case !r.isUnfinishedIn(a.initial.Generation):
		a.interruptions.interruptAttempts(runlog.ErrRunEnded)
		return runlog.ErrRunEnded
	}
	if v.run = r; r.Cancel {
		a.interruptions.interruptAttempts(ErrCancelled)
	}
	a.branches.wakeParked()
	return nil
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

// commitIf applies change to a copy of the latest run, and commits that if change reports true. The activation continues. After a
// conflict commitIf calls change again. The commit fails if the lease was lost.
func (v *runView) commitIf(change func(*run) bool) error {
	return v.commitUnderLease(func(r *run) (mustCommit, _ bool, _ error) { return change(r), false, nil })
}

// commitUnderLease is like commitIf, but change can also ask to reset the run's crash count. Too many crashes dead-letter the wake event.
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
		v.mayHaveResetCrashCount = v.mayHaveResetCrashCount || resetsCrashCount
		if r.recordNoWaitingStepBegan(a.event.Attempt); v.mayHaveResetCrashCount {
			r.recordNoWaitingStepBegan(1)
		}
		err = a.retryTransient(a.ctx, func() error { return a.leases.CommitUnderLease(a.ctx, &r, a.event.Token, resetsCrashCount) })
		if a.nudgeLimitsIfChanged(&r.Header, v.run.Tickets, r.Tickets, err); err == nil {
			v.run, v.hasResetCrashCount = &r, v.hasResetCrashCount || resetsCrashCount
			a.waiters.notify(&r)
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
