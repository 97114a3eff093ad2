package mongostore

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/mongox"
)

const (
	skipLockedFor = 30 * time.Second
	maxLocked     = 1000
)

// lockedExecutions are those whose claim has lately timed out, probably on the lock of a user's transaction.
// Each such claim delays all others, so they are claimed only when nothing else is due.
type lockedExecutions struct {
	mu    sync.Mutex
	until map[string]time.Time
}

// current returns as many as fit one command.
func (l *lockedExecutions) current() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.until, func(_ string, at time.Time) bool { return time.Now().After(at) })
	if len(l.until) == 0 {
		return nil
	}
	return mongox.SplitBatches(slices.Collect(maps.Keys(l.until)), idSize)[0]
}

// update records the result of a claim.
func (l *lockedExecutions) update(locked []string, claimed []*Lease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.until == nil {
		l.until = map[string]time.Time{}
	}
	for _, lease := range claimed {
		delete(l.until, lease.ExecutionID)
	}
	for _, id := range locked[:min(len(locked), maxLocked-len(l.until))] {
		l.until[id] = time.Now().Add(skipLockedFor)
	}
}
