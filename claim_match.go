package mongostore

import (
	"math"
	"sync"
)

// matchByCommitPauseSeconds is longer than a claimer may stay away from the head of the queue. An execution
// that the cheaper filter has missed is therefore tried again with the exact one.
const matchByCommitPauseSeconds = 2 * maxSecondsBetweenQueueHeadReads

// matchByCommitPolicy decides when a write for many leases may use the cheaper filter of
// document.EntrySet.MayMatchByCommit. That filter misses executions that receive frequent commits, and a miss
// costs extra commands, so it is paused after each miss. The zero value allows the filter.
type matchByCommitPolicy struct {
	mu             sync.Mutex
	hasNewMiss     bool
	isPaused       bool
	pauseStartedAt float64 // Unix seconds by Config.Clock
}

// isAllowed reports whether the next write may use the cheaper filter. A pause starts with the first write
// after a miss. If it started with the miss, a claimer that rarely claims would never use the exact filter.
func (p *matchByCommitPolicy) isAllowed(now float64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hasNewMiss {
		p.hasNewMiss, p.isPaused, p.pauseStartedAt = false, true, now
	}
	return !p.isPaused || math.Abs(now-p.pauseStartedAt) > matchByCommitPauseSeconds
}

func (p *matchByCommitPolicy) recordMiss() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hasNewMiss = true
}

// canStarveOnFastPath reports whether commits could make every fast claim miss an entry that stays due. That
// claim compares all timers, so it misses an execution that keeps rescheduling one, such as an idle timeout.
func (l *Lease) canStarveOnFastPath() bool {
	return len(l.Timers) > 0 && (!l.hasAllTimers || l.numEntries() > 1)
}
