package outbox

import (
	"maps"
	"sync"
	"time"
)

const (
	lockedDeliveryRetryDelay = 2 * time.Second // minimum time before a claim retries a locked delivery
	maxLockEncounters        = 3               // once this many attempts to claim expired leases have found locks, claims skip all expired leases for a while
)

// lockedDeliveryTracker remembers which deliveries with expired leases are locked by an open transaction, so
// that claims for one set of handlers can skip them for a while. It is safe for concurrent use.
type lockedDeliveryTracker struct {
	mu                 sync.Mutex
	lockedIDs          map[string]bool
	lockEncounterCount int       // attempts to claim expired leases that have found locks since skipUntil last passed
	skipUntil          time.Time // when claims may retry the locked deliveries
}

func (l *lockedDeliveryTracker) recordLocked(ids []string, pause time.Duration) {
	if len(ids) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lockedIDs == nil {
		l.lockedIDs = map[string]bool{}
	}
	maps.Copy(l.lockedIDs, setOf(ids))
	l.lockEncounterCount, l.skipUntil = l.lockEncounterCount+1, time.Now().Add(pause)
}

// forgetIfSkipEnded forgets the locked deliveries once skipUntil has passed; each claim calls it first. If
// maxLockEncounters was reached, it remembers them for one more period, so that claims reach the ones behind.
func (l *lockedDeliveryTracker) forgetIfSkipEnded() {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch now := time.Now(); {
	case now.Before(l.skipUntil):
	case l.lockEncounterCount >= maxLockEncounters:
		l.lockEncounterCount, l.skipUntil = 0, now.Add(lockedDeliveryRetryDelay)
	default:
		l.lockEncounterCount, l.lockedIDs = 0, nil
	}
}

// shouldSkip reports whether claims should skip a delivery with an expired lease for now. If many of them are
// locked, all are skipped, because checking each for a lock would delay the pending deliveries.
func (l *lockedDeliveryTracker) shouldSkip(id string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lockedIDs[id] || l.lockEncounterCount >= maxLockEncounters
}
