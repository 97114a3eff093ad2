package flow

import (
	"cmp"
	"errors"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// startWatcher starts the background work of a long activation. That work lasts until stop is called. For example, one branch may execute a
// slow step while another waits for a signal. The watcher then reads the run twice a second, so that the waiting branch gets its signal. It
// also enforces the run's deadline, and regularly commits the progress.
func (a *activation) startWatcher() (stop func()) {
	interval := min(max(a.timeSlice/10, 10*time.Millisecond), a.maxWatchInterval)
	quit, done := make(chan struct{}), make(chan struct{})
	begin := time.AfterFunc(interval, func() {
		defer close(done)
		w := watcher{activation: a, savedAt: a.beganAt, lastProgressAt: a.beganAt}
		var backoff mongox.Backoff
		for !a.hasFailed() {
			err := w.tick()
			if errors.Is(err, runlog.ErrRunEnded) { // after any other error, the next tick tries again
				a.Fail(err)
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
	branchesWokenAt         time.Time // when the watcher last woke the parked branches, by Config.Clock
	runAtEviction           *run      // the run as it was when parked branches were first evicted; nil until then
	publishedAttempts       []runformat.Attempt
	publishedAt             time.Time // when publishAttempts last tried to store the list of long-running attempts, by Config.Clock
}

const (
	savesPerTimeSlice      = 6
	suspectedDeadlockAfter = 5 * time.Second
)

func (w *watcher) tick() (err error) {
	var counts branchActivity
	var awaitingSlots int
	w.locked(func() { counts, awaitingSlots = w.branches.branchActivity, w.tickets.branchesAwaitingSlots })
	if counts.callEntriesAndExits != w.seenCallCount {
		w.lastProgressAt, w.seenCallCount = time.Now(), counts.callEntriesAndExits
	}
	// Evict the parked branches if the others make no progress, because those may be waiting for a mutex that a parked one holds.
	stillFor, stuckAfter := time.Since(w.lastProgressAt), cmp.Or(w.opts.StuckAfter, runner.DefaultStuckAfter)
	isOutsideCalls := counts.insideCalls == 0 && stillFor > suspectedDeadlockAfter
	if counts.parked > 0 && isOutsideCalls || counts.parked > awaitingSlots && stuckAfter > 0 && stillFor > stuckAfter {
		w.runAtEviction = cmp.Or(w.runAtEviction, w.view.latest())
		w.branches.evictParked(parkedInWait)
		// Evict branches that wait for a retry or a slot only if no call is executing. Otherwise they could not go on until a slow step returned.
		if isOutsideCalls {
			w.branches.evictParked(parkedForBackoffOrSlot)
		}
	}
	// Only a new activation restarts evicted branches, so end this one once their signal or deadline has come. First let the attempts from
	// before the eviction return, because ending earlier would only stop more branches. Also require that an attempt has run since the
	// eviction, or else a branch that computes for a long time before its step would be restarted forever.
	if counts.hasAttemptSinceEviction && counts.attemptsBeforeEviction == 0 && w.mayEvictedContinue(counts.earliestEvictedDeadline) {
		w.branches.windDown()
	}
	if counts.parked > 0 {
		err = w.refreshForParkedBranches()
	}
	_, stopErr := w.enforceDeadlineAndCancel(w.view.latest())
	err = errors.Join(err, stopErr, w.publishAttempts(), w.saveProgressUnless(w.publisher.isStoredIn))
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
	// Real timers do not fire when a test advances its clock, so wake the parked branches to check their deadlines.
	if now := w.now(); w.userStore.HasCustomClock() && !now.Equal(w.branchesWokenAt) {
		w.branchesWokenAt = now
		w.branches.wakeParked()
	}
	return w.children.readResults(r.Wakeups)
}
