package outbox

import (
	"maps"
	"sync"
	"time"
)

const (
	lockRetryDelay = 2 * time.Second // minimum time before a claim retries a locked delivery
	maxLockRounds  = 3               // after this many takeovers find locks, claims skip all expired leases
)

// lockTracker remembers which expired leases are locked by an open transaction, so that claims for one set of
// handlers can skip them for a while. It is safe for concurrent use.
type lockTracker struct {
	mu        sync.Mutex
	lockedIDs map[string]bool
	rounds    int       // takeovers that have found locks since the last pause ended
	skipUntil time.Time // when claims may retry the locked deliveries
}

func (l *lockTracker) add(ids []string, pause time.Duration) {
	if len(ids) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lockedIDs == nil {
		l.lockedIDs = map[string]bool{}
	}
	maps.Copy(l.lockedIDs, setOf(ids))
	l.rounds, l.skipUntil = l.rounds+1, time.Now().Add(pause)
}

// expire forgets the known locks once the pause has elapsed; each claim calls it first. If takeovers reached
// maxLockRounds, it keeps the locks for another pause instead, so that the next takeovers get past them.
func (l *lockTracker) expire() {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch now := time.Now(); {
	case now.Before(l.skipUntil):
	case l.rounds >= maxLockRounds:
		l.rounds, l.skipUntil = 0, now.Add(lockRetryDelay)
	default:
		l.rounds, l.lockedIDs = 0, nil
	}
}

// shouldSkip reports whether claims should skip the expired lease of a delivery for now. If many are locked
// it skips them all, because probing them would delay the pending deliveries.
func (l *lockTracker) shouldSkip(id string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lockedIDs[id] || l.rounds >= maxLockRounds
}
