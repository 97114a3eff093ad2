package runner

import (
	"context"
	"time"
)

// heldLease is a lease that is queued, running or being finished.
type heldLease[T any] struct {
	Job
	leaseTask[*heldLease[T]]
	sourceLease T
	// expiryTimer cancels the job unless the lease is renewed in time.
	expiryTimer      *time.Timer
	wakeRequestCount int // number of Wake calls while the lease was held
}

// newHeldLease starts tracking a lease. Unless renewed, its job is cancelled LeaseFor/2 after the claim was
// sent: clocks may differ by a quarter of LeaseFor, and a cancelled handler needs the last quarter to return.
func (st *runState[T]) newHeldLease(l T, sent time.Time) *heldLease[T] {
	h := &heldLease[T]{sourceLease: l}
	h.Item, h.lease = st.source.Describe(l), h
	h.ctx, h.cancel = context.WithCancelCause(st.handlerCtx)
	h.shutdown, h.clock, h.onLeaseFinished = st.shutdownContexts, st.cfg.Now, func(due bool) { st.removeLease(h, due) }
	validFor := st.cfg.LeaseFor/2 - time.Since(sent)
	if validFor <= 0 {
		h.cancel(st.cfg.ErrLost) // cancel synchronously, so that no worker starts the lease
	}
	h.expiryTimer = time.AfterFunc(validFor, func() { h.cancel(st.cfg.ErrLost) })
	return h
}

func (st *runState[T]) enqueueLeases(leases []T, d Demand, sent time.Time) {
	tasks := make([]*leaseTask[*heldLease[T]], len(leases))
	for i, l := range leases {
		tasks[i] = &st.newHeldLease(l, sent).leaseTask
	}
	st.leasesAndWorkers.Add(len(tasks))
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, t := range tasks {
		st.heldLeases[t.lease.sourceLease], st.heldLeasesByID[t.ID] = t.lease, t.lease
	}
	st.policy.enqueueClaimed(time.Now(), sent, d, tasks)
	st.dispatchLeasesLocked(false)
	if len(leases) > 0 && time.Since(sent) > st.cfg.LeaseFor/8 {
		trySignal(st.renewLeasesNow)
	}
}

// dispatchLeases releases the leases that have been queued too long, and starts others on idle workers.
func (st *runState[T]) dispatchLeases() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.dispatchLeasesLocked(false)
}

// dispatchLeasesLocked is dispatchLeases with st.mu held. If isWorker is true, it returns the first lease to
// start, for the calling worker to run instead of a new goroutine.
func (st *runState[T]) dispatchLeasesLocked(isWorker bool) (next *heldLease[T]) {
	now := time.Now()
	unstarted := st.policy.takeExpiredTasks(now)
	if st.callerCtx.Err() != nil {
		unstarted = append(unstarted, st.policy.takeUnstartedTasks(now)...)
	}
	if len(unstarted) > 0 {
		go st.releaseUnstartedLeases(unstarted)
	}
	for t := st.policy.startNextTask(now); t != nil; t = st.policy.startNextTask(now) {
		if isWorker && next == nil {
			next = t.lease
		} else {
			st.leasesAndWorkers.Go(func() { st.runWorker(t.lease) })
		}
	}
	if at := st.policy.nextDispatchTime(now); !at.IsZero() && (!st.nextDispatchAt.After(now) || at.Before(st.nextDispatchAt)) {
		st.nextDispatchAt = at
		st.dispatchTimer.Reset(at.Sub(now))
	}
	return next
}

// runWorker runs h, and then further leases until none is ready to start.
func (st *runState[T]) runWorker(h *heldLease[T]) {
	for h != nil {
		st.source.Work(&h.Job, h.sourceLease)
		st.mu.Lock()
		st.policy.completeTask(time.Now(), &h.leaseTask)
		h = st.dispatchLeasesLocked(true)
		st.mu.Unlock()
		trySignal(st.claimDemandChanged)
	}
}

// releaseUnstartedLeases also wakes this and other processes, so that they claim the released work.
func (st *runState[T]) releaseUnstartedLeases(tasks []*leaseTask[*heldLease[T]]) {
	leases, holds := make([]T, len(tasks)), make(map[T]*heldLease[T], len(tasks))
	for i, t := range tasks {
		leases[i], holds[t.lease.sourceLease] = t.lease.sourceLease, t.lease
	}
	st.source.Release(st.leaseCleanupCtx, leases, func(l T) {
		st.source.Notify()
		st.Wake("")
		st.removeLease(holds[l], false)
	})
}

// removeLease stops tracking a finished lease. If due is true, its work is claimed again.
func (st *runState[T]) removeLease(h *heldLease[T], due bool) {
	st.mu.Lock()
	now := time.Now()
	st.policy.untrackTask(now, &h.leaseTask)
	delete(st.heldLeases, h.sourceLease)
	if st.heldLeasesByID[h.ID] == h {
		delete(st.heldLeasesByID, h.ID)
	}
	if due = due || h.wakeRequestCount > 0; due {
		st.wakeLocked(h.ID)
		st.unnotifiedWorkDueAt = earlierTime(st.unnotifiedWorkDueAt, now)
	}
	st.requestPollByLocked(now.Add(minPollInterval)) // the lease may have scheduled a retry or timer that is due soon
	st.mu.Unlock()
	if due && st.callerCtx.Err() != nil { // this runner is stopping and will not claim the work
		st.source.Notify() // st.mu must not be held: listeners call Wake with the notifier's lock held
	}
	h.expiryTimer.Stop()
	h.cancel(nil)
	trySignal(st.claimDemandChanged)
	st.leasesAndWorkers.Done()
}
