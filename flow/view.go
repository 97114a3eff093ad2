package flow

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runlog"
)

// runView is an activation's latest read of its run, which others may change at any time.
type runView struct {
	mu               sync.Mutex // held during a read or a save, which the branches share
	latest           *run       // replaced, never changed
	readAt           time.Time  // when the read began, by Config.Clock
	readAtSystemTime time.Time
	predatesHistory  bool // the read began before that of the checkpoints ended
	isPaused         atomic.Bool
}

// maxSnapshotAge limits how long an activation can overlook Cancel, Terminate, Pause or a signal between its calls.
const maxSnapshotAge = time.Second

// snapshot returns the run, which the caller must not change. It reads the run again if the last read is old, or
// began before notBefore.
func (a *activation) snapshot(notBefore time.Time) (*run, error) {
	v := &a.view
	v.mu.Lock()
	defer v.mu.Unlock()
	if !v.readAt.Before(notBefore) && a.now().Sub(v.readAt) <= maxSnapshotAge && time.Since(v.readAtSystemTime) <= maxSnapshotAge {
		return v.latest, nil
	}
	return a.refreshLocked()
}

// refresh is like snapshot, but always reads.
func (a *activation) refresh() (*run, error) {
	a.view.mu.Lock()
	defer a.view.mu.Unlock()
	return a.refreshLocked()
}

// refreshUnlessReadSince lets concurrent callers share a read. since is a time of the system's clock.
func (a *activation) refreshUnlessReadSince(since time.Time) (err error) {
	a.view.mu.Lock()
	defer a.view.mu.Unlock()
	if !a.view.readAtSystemTime.After(since) {
		_, err = a.refreshLocked()
	}
	return err
}

// refreshLocked transfers the snapshot only if it has changed, because the input and the unread signals can make it large.
func (a *activation) refreshLocked() (*run, error) {
	v, now, began := &a.view, a.now(), time.Now()
	state, err := a.leases.CheckRun(a.ctx, v.latest)
	if err == nil && state.HasChanged {
		err = a.reloadLocked(a.ctx)
	}
	if err != nil {
		return nil, err
	}
	v.readAt, v.readAtSystemTime, v.predatesHistory = now, began, false
	if state.LeaseToken != a.event.Token || v.latest.isSuspended() { // another activation has taken over
		a.windDown()
	}
	if v.isPaused.Swap(state.IsPaused) != state.IsPaused {
		a.wakeParked()
	}
	return v.latest, nil
}

func (a *activation) reloadLocked(ctx context.Context) error {
	r := new(run)
	switch err := a.runs.Load(ctx, a.id.Run, r); {
	case errors.Is(err, mongostore.ErrNotFound):
		a.interruptAttempts(runlog.ErrRunEnded)
		return runlog.ErrRunEnded
	case err != nil:
		return err
	case r.Version < a.view.latest.Version: // ErrRunEnded would ack the event, which a stale read must not cause
		return fmt.Errorf("flow: run %q was deleted and started again, or the server is stale", a.id.Run)
	case !r.isAt(a.id.Generation):
		a.interruptAttempts(runlog.ErrRunEnded)
		return runlog.ErrRunEnded
	}
	if a.view.latest = r; r.Cancel {
		a.interruptAttempts(ErrCancelled)
	}
	a.wakeParked()
	return nil
}

// latest returns the run as last read, however long ago.
func (a *activation) latest() *run {
	a.view.mu.Lock()
	defer a.view.mu.Unlock()
	return a.view.latest
}

// unlessRunEnded returns nil if the run has ended. An activation need not commit then: Terminate has removed its event.
func unlessRunEnded(err error) error {
	if errors.Is(err, runlog.ErrRunEnded) {
		return nil
	}
	return err
}
