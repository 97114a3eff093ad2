package outbox

import (
	"maps"
	"sync"
	"time"
)

const (
	lockedDeliveryRetryDelay           = 2 * time.Second // minimum time before a claim retries a locked delivery
	maxLockDetectionsBeforeSkippingAll = 3               // after finding locked deliveries this many times, claims skip all expired leases for a while
)

// lockedDeliveryTracker remembers which deliveries with expired leases are locked by an open transaction, so
// that claims for one set of handlers can skip them for a while. It is safe for concurrent use.
type lockedDeliveryTracker struct {
	mu                 sync.Mutex
	lockedIDs          map[string]bool
	lockDetectionCount int       // how many times claims have found locked deliveries since skipUntil last passed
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
	l.lockDetectionCount, l.skipUntil = l.lockDetectionCount+1, time.Now().Add(pause)
}

// resetIfSkipPeriodEnded lets claims try the locked deliveries again once skipUntil has passed. Each claim
// calls it first. If claims were skipping all expired leases, the known locked deliveries stay skipped for
// one more period. Claims can then reach the other expired leases.
func (l *lockedDeliveryTracker) resetIfSkipPeriodEnded() {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch now := time.Now(); {
	case now.Before(l.skipUntil):
	case l.lockDetectionCount >= maxLockDetectionsBeforeSkippingAll:
		l.lockDetectionCount, l.skipUntil = 0, now.Add(lockedDeliveryRetryDelay)
	default:
		l.lockDetectionCount, l.lockedIDs = 0, nil
	}
}

// shouldSkip reports whether claims should skip a delivery with an expired lease for now. A delivery is
// skipped if it is known to be locked. If claims keep finding locks, all expired leases are skipped, because
// checking each one would delay the pending deliveries.
func (l *lockedDeliveryTracker) shouldSkip(id string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lockedIDs[id] || l.lockDetectionCount >= maxLockDetectionsBeforeSkippingAll
}
