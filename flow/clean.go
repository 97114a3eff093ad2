package flow

import (
	"sync"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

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
// which the run was last marked clean. A boolean would not work, because earlier releases would execute steps without clearing it. Their
// commits do raise Version, which invalidates the mark.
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
	if r.CleanVersion = min(r.CleanVersion, r.Version); isClean && (r.Status == runformat.Running || r.Blocked.Pending) {
		r.CleanVersion = r.Version + 1
	}
}
