package mongostore

import (
	"context"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
)

// A crashed process cannot write, so a crash counts as an attempt only if the attempt's start was stored.

// startAttempt reports whether the relay may call the handler of d. If not, it has released the lease.
func (r *Relay) startAttempt(sc *leaseScope, index int, d entryDelivery, p *leaseDeliveryProgress) bool {
	l, job := sc.lease, sc.schedulerJob
	isLast := r.retryPolicy.Exhausted(1, 1)
	if index == 0 {
		isLast = r.retryPolicy.Exhausted(l.earlierAttemptsThatRanHandler()+1, l.consecutiveCrashes+1)
	}
	var err error
	if r.mustStoreStart(l, isLast, len(p.deliveredUnackedKeys) > 0) && job.MayStart() {
		start := document.AttemptStart{Entry: d.Key, IsFirst: index > 0 || !l.isRetry(), Delivered: p.deliveredUnackedKeys}
		if isLast && r.retryPolicy.StoresEveryStart {
			start.FinalID = d.entry.EntryID()
		}
		err = mongox.RetryTransient(job.Context(), r.runner.RetryPeriod(), func() error {
			return r.store.storeAttemptStart(job.Context(), l, start)
		})
		if err == nil {
			l.handlerNotYetStarted, p.deliveredUnackedKeys = false, nil
		} else if !job.Lost() { // otherwise the release reports the loss
			r.reportLeaseLost(l, err)
		}
	}
	if err != nil || !job.MayStart() {
		r.releaseInterruptedLease(sc, p.deliveredUnackedKeys)
		return false
	}
	return true
}

// mustStoreStart reports whether the next attempt needs a write. By default, only an execution with a record of crashes or failures
// pays for it, and only if its lease would otherwise count no crash, or count it against a delivered entry.
func (r *Relay) mustStoreStart(l *Lease, isLastAttempt, hasUnackedEntries bool) bool {
	switch {
	case r.retryPolicy.StoresEveryStart:
		return true
	case hasUnackedEntries:
		return l.previousLeaseExpired || r.retryPolicy.CountedAttempts(l.earlierAttemptsThatRanHandler(), l.consecutiveCrashes) > 0
	}
	return l.handlerNotYetStarted && (l.previousLeaseExpired || isLastAttempt)
}

func (s *Store) storeAttemptStart(ctx context.Context, l *Lease, start document.AttemptStart) error {
	ctx, release := wait.Detach(ctx)
	defer release()
	held := document.HeldBy(l.ExecutionID, l.Token)
	matched, err := s.updateWithRetry(ctx, held, start.Update(l.omitsOptionalLeaseFields))
	if isDocumentFull(err) {
		matched, err = s.updateWithRetry(ctx, held, start.Update(true))
	}
	if err == nil && matched == 0 {
		err = &LeaseLostError{IDs: []string{l.ExecutionID}}
	}
	return wrapDriverError("record the start of an attempt of", l.ExecutionID, err)
}

// deadLetterOvertakenEntry dead-letters an entry that crashed in its last attempt, if a newer entry has since moved ahead of it and
// restarted the lease's counts. ok is false if the write failed.
func (r *Relay) deadLetterOvertakenEntry(sc *leaseScope, p *leaseDeliveryProgress) (ok bool) {
	l := sc.lease
	if l.finalAttemptEntryID == "" || !l.handlerNotYetStarted || !r.retryPolicy.StoresEveryStart {
		return true
	}
	for i, e := range l.entries() {
		if i > 0 && e.EntryID() == l.finalAttemptEntryID {
			key, _ := entryKeyOf(e)
			key.attemptNumber = r.retryPolicy.MaxAttempts
			sc.markEntryRemoved(key.Key)
			return r.deadLetterEntry(sc, failedAttempt{entryDelivery{key, e}, errAttemptsExhausted, 0}, p)
		}
	}
	return true
}
