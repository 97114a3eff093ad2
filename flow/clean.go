package flow

import (
	"sync"

	"github.com/execstore/mongostore/internal/runformat"
)

// cleanState tracks whether the run is clean, which means that every attempt that has begun has a stored outcome. An activation that
// begins clean may cancel its first step without a checkpoint. Any other must attempt that step again; see cancelGuard.
type cleanState struct {
	beganClean bool // constant once the run is loaded

	mu                    *sync.Mutex // activation.stateMu
	unresolvedAttempts    int         // attempts of this activation that have begun and have no recorded outcome
	mayHaveForeignAttempt bool        // a branch stopped before a step that another process may have begun
}

func (s *cleanState) addUnresolvedAttempts(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unresolvedAttempts += n
}

func (s *cleanState) suspectForeignAttemptLocked() { s.mayHaveForeignAttempt = true }

// endsCleanLocked reports whether the final commit may mark the run as clean. An activation that has failed cannot make the run
// clean, because it may not have reached the step that a crashed process had begun.
func (s *cleanState) endsCleanLocked(hasFailed bool) bool {
	return s.unresolvedAttempts == 0 && !s.mayHaveForeignAttempt && (s.beganClean || !hasFailed)
}

// isClean reports whether, as of the run's last commit, every attempt that has begun has a stored outcome. CleanVersion is a
// version rather than a flag, so that it expires when an earlier release, which leaves the field unchanged, commits the run.
func (r *run) isClean() bool {
	return r.CleanVersion == r.Version || r.Status != runformat.Running && !r.Blocked.Pending && !r.hasInterruptedRetry() &&
		!r.IsQueuedInDoubt()
}

// hasInterruptedRetry reports whether the run waits to retry a step that has an attempt without a stored outcome. Only a step with
// MayRepeatAfterCrash suspends a run in that state.
func (r *run) hasInterruptedRetry() bool {
	for _, call := range r.Calls {
		if call.Pending && call.Interrupted {
			return true
		}
	}
	return false
}

// setCleanVersion makes the run's next commit count as clean or not, unless the status implies that. An outdated value is
// not cleared, because removing a field makes the commit decode the snapshot again.
func (r *run) setCleanVersion(isClean bool) {
	if r.CleanVersion = min(r.CleanVersion, r.Version); isClean && (r.Status == runformat.Running || r.Blocked.Pending) {
		r.CleanVersion = r.Version + 1
	}
}
