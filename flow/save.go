package flow

import (
	"errors"
	"maps"
	"slices"

	"github.com/execstore/mongostore"
)

// applyProgressLocked writes the activation's changes into r, which may be a newer version of the run than the workflow function saw. Each
// call below replaces r's maps and slices instead of changing them in place, because other copies of the run share those.
func (a *activation) applyProgressLocked(r *run) {
	a.signals.applyLocked(r)
	a.publisher.applyLocked(r)
	a.applyCancelReceiptLocked(r)
	a.applyReachedExceptionsLocked(r)
	a.dryRuns.applyLocked(r)
	a.tickets.applyLocked(r)
	a.maps.applyLocked(r)
	a.children.applyLocked(r)
	a.applyChildWaitsLocked(r)
	a.applyPeriods(r)
	a.calls.applyLocked(r, a.initial)
	a.position.markAddedCallsLocked(r.Calls)
	a.position.markReachedCallsLocked(r.Calls)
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
			r.Labels, resetsCrashCount = maps.Clone(a.labels), a.calls.hasNewCheckpoint && a.event.Attempt > 1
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
