package faults_test

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore"
)

// leaseHistory records the results of lease operations and checks these invariants:
//
//   - Exclusion: an execution has at most one lease holder at a time.
//   - Fencing: a holder cannot complete a lease after another holder has claimed the execution.
//   - Durability: entries are never claimed after their completion was acknowledged.
//   - Order: entries are first claimed in sequence order.
type leaseHistory struct {
	mu     sync.Mutex
	leases []*leaseRecord
	events map[string][]int64 // sequence numbers of acknowledged events, by execution
	record *faultRecord
}

// leaseRecord is one lease as its holder observed it.
type leaseRecord struct {
	*mongostore.Lease
	claimStart, claimEnd time.Time     // start and end of the Claim call
	expiries             []leaseExpiry // from the claim, then from each extension
	finishStart          time.Time     // start of the call that finished the lease; zero if there was none
	finishEnd            time.Time     // end of the call that finished the lease
	completed            bool          // Complete returned success
}

// leaseExpiry is a lease's expiry time and the time at which the store acknowledged it.
type leaseExpiry struct{ ackedAt, until time.Time }

func (h *leaseRecord) seqs() (all []int64) {
	for _, e := range h.Outbox {
		all = append(all, e.Seq)
	}
	return all
}

// heldAt reports whether the lease was certainly held from its claim until the given time.
func (h *leaseRecord) heldAt(at time.Time) bool {
	if !h.finishStart.IsZero() && !h.finishStart.After(at) {
		return false
	}
	for _, p := range h.expiries {
		if !p.ackedAt.After(at) && p.until.After(at) {
			return true
		}
	}
	return h.claimEnd.After(at) && h.expiries[0].until.After(at) // Claim returned later, but the lease cannot have expired yet
}

func (l *leaseHistory) recordClaims(claimed time.Time, leases []*mongostore.Lease) (holds []*leaseRecord) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for _, lease := range leases {
		h := &leaseRecord{Lease: lease, claimStart: claimed, claimEnd: now, expiries: []leaseExpiry{{now, lease.Until}}}
		holds = append(holds, h)
		l.leases = append(l.leases, h)
	}
	return holds
}

func (l *leaseHistory) recordEmits(execution string, seqs []int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events[execution] = append(l.events[execution], seqs...)
	l.record.Acknowledged++
}

// withLock calls update with l.mu held.
func (l *leaseHistory) withLock(update func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	update()
}

// violations returns a description of each violated invariant and counts it in the report record.
func (l *leaseHistory) violations() (found []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	by := map[string][]*leaseRecord{}
	for _, h := range l.leases {
		by[h.ExecutionID] = append(by[h.ExecutionID], h)
	}
	violate := func(count *int64, format string, args ...any) {
		*count++
		found = append(found, fmt.Sprintf(format, args...))
	}
	for id, holds := range by {
		slices.SortStableFunc(holds, func(a, b *leaseRecord) int { return a.claimEnd.Compare(b.claimEnd) })
		highest, seen := int64(0), map[int64]bool{}
		done := map[int64]time.Time{} // when the completion was acknowledged
		for i, h := range holds {
			for _, seq := range h.seqs() {
				if at, ok := done[seq]; ok && at.Before(h.claimStart) {
					violate(&l.record.Lost, "%s: entry %d was claimed %s after its completion was acknowledged", id, seq, h.claimStart.Sub(at))
				}
				if !seen[seq] && seq < highest {
					violate(&l.record.Reordered, "%s: entry %d was claimed for the first time after %d", id, seq, highest)
				}
				seen[seq], highest = true, max(seq, highest)
				if h.completed && (done[seq].IsZero() || h.finishEnd.Before(done[seq])) {
					done[seq] = h.finishEnd
				}
			}
			for _, other := range holds[i+1:] {
				if h.heldAt(other.claimEnd) && other.heldAt(h.claimEnd) {
					violate(&l.record.Doubled, "%s: overlapping leases, claimed at %s and %s", id, h.claimEnd, other.claimEnd)
				}
				if h.completed && other.claimStart.After(h.claimEnd) && h.finishStart.After(other.claimEnd) && other.heldAt(h.finishEnd) {
					violate(&l.record.Wrong, "%s: Complete succeeded for a lost lease", id)
				}
			}
		}
		for _, seq := range l.events[id] {
			if !seen[seq] {
				violate(&l.record.Lost, "%s: entry %d was never claimed", id, seq)
			}
		}
	}
	return found
}
