package outbox

import (
	"maps"
	"sync"
	"time"
)

const (
	lockPause     = 2 * time.Second // the minimum until locked deliveries are tried again
	maxLockRounds = 3               // takeovers that find locks, until all expired leases are skipped
)

// locks are the deliveries that takeovers for one set of handlers have found locked. It is safe
// for concurrent use.
type locks struct {
	mu     sync.Mutex
	ids    map[string]bool
	rounds int       // takeovers that have added to ids since the last pause ended
	until  time.Time // the end of the pause
}

func (l *locks) add(ids []string, pause time.Duration) {
	if len(ids) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ids == nil {
		l.ids = map[string]bool{}
	}
	maps.Copy(l.ids, setOf(ids))
	l.rounds, l.until = l.rounds+1, time.Now().Add(pause)
}

// expire ends a pause whose time has passed; each claim calls it first. If the takeovers stopped at
// maxLockRounds, the known locks are kept for another pause. Otherwise the next takeovers would
// stop at the same ones, and never reach the deliveries behind them.
func (l *locks) expire() {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch now := time.Now(); {
	case now.Before(l.until):
	case l.rounds >= maxLockRounds:
		l.rounds, l.until = 0, now.Add(lockPause)
	default:
		l.rounds, l.ids = 0, nil
	}
}

// skips reports whether claims leave an expired lease alone for now. Where many are locked they
// leave all alone, or the probes would hold up the pending deliveries.
func (l *locks) skips(id string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.ids[id] || l.rounds >= maxLockRounds
}
