package runner

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

type heldLease[T any] struct {
	Job
	leaseTask[*heldLease[T]]
	sourceLease T
	// expiryTimer cancels the job unless the lease is renewed in time.
	expiryTimer          *time.Timer
	renewAt, cancelAt    time.Time // when the next renewal is due, and when expiryTimer fires
	hasRenewalFailed     bool
	newWorkNotifications int // number of Wake calls while the lease was held
}

// newHeldLease starts tracking a lease whose claim was sent at the given time.
func (st *activeRunner[T]) newHeldLease(lease T, claimSentAt time.Time) *heldLease[T] {
	h := &heldLease[T]{sourceLease: lease, renewAt: claimSentAt.Add(st.renewInterval()), cancelAt: st.cancellationAfter(claimSentAt)}
	h.Item = st.source.Describe(lease)
	h.leaseHandle = h
	h.ctx, h.cancel = context.WithCancelCause(st.handlerCtx)
	h.shutdown = st.shutdownContexts
	h.clock = st.cfg.Now
	h.onLeaseFinished = func(due bool) { st.removeLease(h, due) }
	validFor := time.Until(h.cancelAt)
	if validFor <= 0 {
		h.cancel(st.cfg.ErrLost) // cancel synchronously, so that no worker starts the lease
	}
	h.expiryTimer = time.AfterFunc(validFor, func() { h.cancel(st.cfg.ErrLost) })
	return h
}

// enqueueClaim queues the result of a claim, and ends its reservation.
func (st *activeRunner[T]) enqueueClaim(leases []T, d Demand, sentAt time.Time) {
	st.enqueueLeases(leases, d, sentAt)
	st.reserveForClaim(0)
}

func (st *activeRunner[T]) enqueueLeases(leases []T, d Demand, claimSentAt time.Time) {
	tasks := make([]*leaseTask[*heldLease[T]], len(leases))
	for i, l := range leases {
		tasks[i] = &st.newHeldLease(l, claimSentAt).leaseTask
	}
	st.activeLeasesAndWorkers.Add(len(tasks))
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, t := range tasks {
		st.heldLeases[t.leaseHandle.sourceLease] = t.leaseHandle
		st.heldLeasesByID[t.ID] = t.leaseHandle
	}
	// Both calls get the same time. If this goroutine stalled between two readings, the new leases would seem to have waited
	// too long, and would be released although workers are idle.
	now := time.Now()
	st.policy.enqueueClaimedTasks(now, claimSentAt, d, tasks)
	st.dispatchLeasesLocked(now, false)
	if len(leases) == 0 {
		return
	}
	took := time.Since(claimSentAt)
	st.writeLatency.Store(int64(took))
	if took > st.renewalPrecision() {
		wait.TrySend(st.earlyRenewalSignal, struct{}{})
	}
}

// dispatchLeases releases the leases that have been queued too long, and starts others on idle workers.
func (st *activeRunner[T]) dispatchLeases() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.dispatchLeasesLocked(time.Now(), false)
}

// dispatchLeasesLocked is like dispatchLeases, but the caller must hold st.mu. A worker that has just become
// free passes isWorker and gets its next lease as the result, which saves starting a goroutine.
func (st *activeRunner[T]) dispatchLeasesLocked(now time.Time, isWorker bool) (next *heldLease[T]) {
	unstarted := st.policy.takeTasksQueuedTooLong(now)
	if st.callerCtx.Err() != nil {
		unstarted = append(unstarted, st.policy.takeUnstartedTasks()...)
	}
	if len(unstarted) > 0 {
		go st.releaseUnstartedLeases(unstarted)
	}
	for t := st.policy.startNextTask(now); t != nil; t = st.policy.startNextTask(now) {
		if isWorker && next == nil {
			next = t.leaseHandle
		} else {
			st.activeLeasesAndWorkers.Go(func() { st.runWorker(t.leaseHandle) })
		}
	}
	if at := st.policy.nextDispatchTime(now); !at.IsZero() && (!st.nextDispatchAt.After(now) || at.Before(st.nextDispatchAt)) {
		st.nextDispatchAt = at
		st.dispatchTimer.Reset(at.Sub(now))
	}
	return next
}

// runWorker processes the given lease, and then further leases until none is ready to start.
func (st *activeRunner[T]) runWorker(held *heldLease[T]) {
	for held != nil {
		st.source.Work(&held.Job, held.sourceLease)
		st.mu.Lock()
		now := time.Now()
		st.policy.completeTask(now, &held.leaseTask)
		held = st.dispatchLeasesLocked(now, true)
		st.mu.Unlock()
		wait.TrySend(st.workerCapacityChanged, struct{}{})
	}
}

// releaseUnstartedLeases releases leases that no worker has started. It then wakes this runner and other
// processes, so that one of them claims the work. If the workers are slower than expected, leases that were claimed in advance are normally
// released within a second. Released work keeps its place in the queue, and does not use up a delivery attempt.
func (st *activeRunner[T]) releaseUnstartedLeases(tasks []*leaseTask[*heldLease[T]]) {
	leases := make([]T, len(tasks))
	holds := make(map[T]*heldLease[T], len(tasks))
	for i, t := range tasks {
		leases[i] = t.leaseHandle.sourceLease
		holds[t.leaseHandle.sourceLease] = t.leaseHandle
	}
	st.source.Release(st.leaseCleanupCtx, leases, func(l T) {
		st.source.Notify()
		st.Wake("")
		st.removeLease(holds[l], false)
	})
}

// removeLease stops tracking a finished lease. If more of its work is due, it wakes the runner to claim it.
func (st *activeRunner[T]) removeLease(held *heldLease[T], due bool) {
	st.mu.Lock()
	now := time.Now()
	st.policy.untrackTask(now, &held.leaseTask)
	delete(st.heldLeases, held.sourceLease)
	if st.heldLeasesByID[held.ID] == held {
		delete(st.heldLeasesByID, held.ID)
	}
	if held.isSuspectedOfCrashing() || st.policy.taskAwaitingFinalAttempt != nil { // queued work may have waited for this lease
		st.dispatchLeasesLocked(now, false)
	}
	due = due || held.newWorkNotifications > 0
	if due {
		st.wakeLocked(held.ID)
		st.earliestDueTimeToNotifyPeersOf = earlierTime(st.earliestDueTimeToNotifyPeersOf, now)
	}
	if !held.leftNoWork { // the finished work may have scheduled a retry or timer that is due soon
		st.pollNoLaterThanLocked(now.Add(minPollInterval))
	}
	st.mu.Unlock()
	if due && st.callerCtx.Err() != nil { // this runner is stopping and will not claim the work
		st.source.Notify() // holding st.mu here could deadlock: the notifier calls Wake, which locks st.mu
	}
	held.expiryTimer.Stop()
	held.cancel(nil)
	wait.TrySend(st.workerCapacityChanged, struct{}{})
	st.WakeDrain()
	st.activeLeasesAndWorkers.Done()
}
