package limits

import (
	"slices"
	"sync"
	"time"
)

// A direct pass is one that a process performs at once for its own nudge, without storing the nudge and without the limit's lease. That
// saves two writes. The lease only keeps processes from repeating each other's work, so a process goes back to it when they compete.

// directPassPause is how long a process stores its nudges for a limit after a direct pass has failed.
const directPassPause = time.Second

// directPasser performs the direct passes for one Server.
type directPasser struct {
	runPasses  func(limit string, nudged <-chan struct{}) error
	goroutines sync.WaitGroup
}

// passDirectly makes a nudge call runPasses in a new goroutine, instead of being stored. During that call, the limit's further nudges go
// to the channel nudged. If runPasses fails, the nudge is stored after all.
//
// stop waits for the calls in progress. The nudges that they leave are then pending, so Flush waits for them.
func (n *nudger) passDirectly(runPasses func(limit string, nudged <-chan struct{}) error) (stop func()) {
	passer := &directPasser{runPasses: runPasses}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.directPassers = append(n.directPassers, passer)
	return func() {
		n.mu.Lock()
		n.directPassers = slices.DeleteFunc(n.directPassers, func(other *directPasser) bool { return other == passer })
		n.mu.Unlock()
		passer.goroutines.Wait()
	}
}

// tryStartDirectPassLocked reports false if the nudge must be stored instead.
func (n *nudger) tryStartDirectPassLocked(limit string, s *nudgeState) bool {
	if len(n.directPassers) == 0 || time.Now().Before(s.directPassesResumeAt) {
		return false
	}
	passer := n.directPassers[0]
	nudged, stop := n.interceptNudgesLocked(limit)
	passer.goroutines.Go(func() {
		defer stop()
		err := passer.runPasses(limit, nudged)
		if err != nil { // the pass under the lease reports the error if it recurs
			n.mu.Lock()
			s.directPassesResumeAt = time.Now().Add(directPassPause)
			n.mu.Unlock()
			n.Nudge(limit)
		}
	})
	return true
}
