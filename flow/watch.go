package flow

import (
	"cmp"
	"errors"
	"maps"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runner"
)

// watch does two things in the background of a long activation, until stop is called. It reads the run for the parked
// branches, and it saves the progress that only a commit can store.
func (a *activation) watch() (stop func()) {
	interval := min(max(a.timeSlice/10, 10*time.Millisecond), maxSnapshotAge/2)
	quit, done := make(chan struct{}), make(chan struct{})
	begin := time.AfterFunc(interval, func() {
		defer close(done)
		ticker, w := time.NewTicker(interval), watcher{activation: a, savedAt: a.began, movedAt: a.began}
		defer ticker.Stop()
		for !a.hasFailed() {
			if err := w.tick(); errors.Is(err, errRunEnded) { // after any other error, the next tick tries again
				a.fail(err)
			}
			select {
			case <-ticker.C:
			case <-quit:
				return
			}
		}
	})
	return func() {
		if close(quit); !begin.Stop() {
			<-done
		}
	}
}

type watcher struct {
	*activation
	savedAt, movedAt time.Time
	seenCallCount    int
	wokenAt          time.Time // by Config.Clock
	atRelease        *run      // nil until the parked branches are released
}

const (
	savesPerTimeSlice   = 6
	maxTimeOutsideCalls = 5 * time.Second
)

func (w *watcher) tick() (err error) {
	var counts branchCounts
	w.locked(func() { counts = w.branchCounts })
	if counts.callCount != w.seenCallCount {
		w.movedAt, w.seenCallCount = time.Now(), counts.callCount
	}
	// A branch may be waiting for a lock that a parked one releases in a deferred function.
	stillFor, stuckAfter := time.Since(w.movedAt), cmp.Or(w.opts.StuckAfter, runner.DefaultStuckAfter)
	isOutsideCalls := counts.inCalls == 0 && stillFor > maxTimeOutsideCalls
	if counts.parked > 0 && (isOutsideCalls || stuckAfter > 0 && stillFor > stuckAfter) {
		w.atRelease = cmp.Or(w.atRelease, w.latest())
		w.releaseParked(parkedInWait)
		if isOutsideCalls {
			w.releaseParked(parkedInBackoff)
		}
	}
	// Only a new activation restores the released branches. Winding down during the stuck step would only stop more,
	// and doing so before any attempt would keep a branch that computes for long from ever reaching its step.
	if counts.hasAttemptSinceRelease && counts.attemptsBeforeRelease == 0 && w.hasNewsForReleased(counts.releasedUntil) {
		w.windDown()
	}
	if counts.parked > 0 {
		err = w.readForParked()
	}
	if time.Since(w.savedAt) >= w.timeSlice/savesPerTimeSlice {
		err = errors.Join(err, w.saveUnless(w.hasProgressOf))
		w.savedAt = time.Now() // from the end, or slow saves would hold up the branches without a break
	}
	return err
}

func (w *watcher) hasNewsForReleased(until time.Time) bool {
	r := w.latest()
	return r.Wakeups != w.atRelease.Wakeups || r.LastSignal != w.atRelease.LastSignal || !until.IsZero() && !w.now().Before(until)
}

func (w *watcher) readForParked() error {
	r, err := w.refresh()
	if err != nil {
		return err
	}
	if now := w.now(); w.root.HasCustomClock() && !now.Equal(w.wokenAt) { // the timers of parked branches run in real time
		w.wokenAt = now
		w.wakeParked()
	}
	return w.readChildResults(r.Wakeups)
}

// saveUnless commits the progress without ending the activation, unless isStored reports that the run already has what
// the caller needs. Concurrent callers so share a commit. The lease fences it.
func (a *activation) saveUnless(isStored func(*run) bool) error {
	a.view.mu.Lock()
	defer a.view.mu.Unlock()
	for !isStored(a.view.latest) {
		r := *a.view.latest
		var resetsCrashCount bool
		a.locked(func() {
			a.applyProgress(&r)
			r.Labels, resetsCrashCount = maps.Clone(a.labels), a.madeProgress && a.event.Attempt > 1
		})
		err := a.leases.CommitUnderLease(a.ctx, &r, a.event.Token, resetsCrashCount)
		if err == nil {
			a.view.latest, a.hasResetCrashCount = &r, a.hasResetCrashCount || resetsCrashCount
			return nil
		}
		if !errors.Is(err, mongostore.ErrConflict) {
			return err
		}
		if err := a.reloadLocked(a.ctx); err != nil {
			return err
		}
	}
	return nil
}

// hasProgressOf reports whether a save would leave r as it is.
func (a *activation) hasProgressOf(r *run) bool {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	saved := *r
	a.applyProgress(&saved)
	return maps.Equal(r.Labels, a.labels) && maps.Equal(r.Calls, saved.Calls) && haveSameState(r.Signals, saved.Signals)
}
