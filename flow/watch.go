package flow

import (
	"cmp"
	"errors"
	"time"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runlog"
	"github.com/execstore/mongostore/internal/runner"
)

// startWatcher works in the background of a long activation, until stop is called. It reads the run for the parked branches,
// enforces the deadline, and saves the progress that only a commit can store. It reads twice a second, so that a parked branch notices
// a signal or a child's result within maxSnapshotAge.
func (a *activation) startWatcher() (stop func()) {
	interval := min(max(a.timeSlice/10, 10*time.Millisecond), maxSnapshotAge/2)
	quit, done := make(chan struct{}), make(chan struct{})
	begin := time.AfterFunc(interval, func() {
		defer close(done)
		w := watcher{activation: a, savedAt: a.beganAt, lastProgressAt: a.beganAt}
		var backoff mongox.Backoff
		for !a.hasFailed() {
			err := w.tick()
			if errors.Is(err, runlog.ErrRunEnded) { // after any other error, the next tick tries again
				a.fail(err)
			}
			select {
			case <-time.After(backoff.Delay(err, interval)):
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
	savedAt, lastProgressAt time.Time
	seenCallCount           int
	branchesWokenAt         time.Time // by Config.Clock
	runAtEviction           *run      // nil until the parked branches are evicted
	published               []runformat.Attempt
	publishedAt             time.Time // by Config.Clock
}

const (
	savesPerTimeSlice      = 6
	suspectedDeadlockAfter = 5 * time.Second
)

func (w *watcher) tick() (err error) {
	var counts branchCounts
	var awaitingSlots int
	w.locked(func() { counts, awaitingSlots = w.branches.branchCounts, w.tickets.awaitingSlots })
	if counts.callCount != w.seenCallCount {
		w.lastProgressAt, w.seenCallCount = time.Now(), counts.callCount
	}
	// A branch may be waiting for a lock that a parked one releases in a deferred function.
	stillFor, stuckAfter := time.Since(w.lastProgressAt), cmp.Or(w.opts.StuckAfter, runner.DefaultStuckAfter)
	isOutsideCalls := counts.insideCalls == 0 && stillFor > suspectedDeadlockAfter
	if counts.parked > 0 && isOutsideCalls || counts.parked > awaitingSlots && stuckAfter > 0 && stillFor > stuckAfter {
		w.runAtEviction = cmp.Or(w.runAtEviction, w.view.latest())
		w.branches.evictParked(parkedInWait)
		// A long call evicts no branch in a backoff, whose retries would otherwise stop until that call has returned.
		if isOutsideCalls {
			w.branches.evictParked(parkedInBackoff)
		}
	}
	// Only a new activation restarts the evicted branches, so wind down once they can continue. Do not do so during the
	// stuck attempt, which would only stop more branches. Nor do so before any attempt: a branch that computes for a long
	// time would then never reach its step.
	if counts.hasAttemptSinceEviction && counts.attemptsBeforeEviction == 0 && w.mayEvictedContinue(counts.earliestEvictedDeadline) {
		w.branches.windDown()
	}
	if counts.parked > 0 {
		err = w.refreshForParkedBranches()
	}
	_, stopErr := w.enforceDeadlineAndCancel(w.view.latest())
	err = errors.Join(err, stopErr, w.publishAttempts())
	if time.Since(w.savedAt) >= w.timeSlice/savesPerTimeSlice {
		err = errors.Join(err, w.saveProgressUnless(w.isProgressStoredIn))
		w.savedAt = time.Now() // count from the end of the save, or slow saves would block the branches constantly
	}
	return err
}

func (w *watcher) mayEvictedContinue(until time.Time) bool {
	r := w.view.latest()
	return r.Wakeups != w.runAtEviction.Wakeups || r.LastSignal != w.runAtEviction.LastSignal || !until.IsZero() && !w.now().Before(until)
}

func (w *watcher) refreshForParkedBranches() error {
	r, err := w.view.refresh()
	if err != nil {
		return err
	}
	if now := w.now(); w.userStore.HasCustomClock() && !now.Equal(w.branchesWokenAt) { // the timers of parked branches run in real time
		w.branchesWokenAt = now
		w.branches.wakeParked()
	}
	return w.children.readResults(r.Wakeups)
}
