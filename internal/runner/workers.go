package runner

import (
	"context"
	"time"
)

// heldLease is a lease that is queued, running or being finished.
type heldLease[T any] struct {
	Job
	task[*heldLease[T]]
	sourceLease T
	// expiryTimer cancels the job unless the lease is renewed in time.
	expiryTimer *time.Timer
	wakeCount   int // number of Wake calls while the lease was held
}

// newHeldLease starts tracking a lease. The lease expires locally LeaseFor/2 after its claim was sent: clocks
// may differ by a quarter of LeaseFor, and a cancelled handler needs the last quarter to return.
func (st *runState[T]) newHeldLease(l T, sent time.Time) *heldLease[T] {
	h := &heldLease[T]{sourceLease: l}
	h.Item, h.lease = st.source.Describe(l), h
	h.ctx, h.cancel = context.WithCancelCause(st.handling)
	h.stop, h.now, h.done = st.stopContexts, st.cfg.Now, func(due bool) { st.removeLease(h, due) }
	validFor := st.cfg.LeaseFor/2 - time.Since(sent)
	if validFor <= 0 {
		h.cancel(st.cfg.ErrLost) // cancel synchronously, so that no worker starts the lease
	}
	h.expiryTimer = time.AfterFunc(validFor, func() { h.cancel(st.cfg.ErrLost) })
	return h
}

// enqueue queues the leases returned by a claim and starts as many as possible.
func (st *runState[T]) enqueue(leases []T, d Demand, sent time.Time) {
	tasks := make([]*task[*heldLease[T]], len(leases))
	for i, l := range leases {
		tasks[i] = &st.newHeldLease(l, sent).task
	}
	st.active.Add(len(tasks))
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, t := range tasks {
		st.held[t.lease.sourceLease], st.byID[t.ID] = t.lease, t.lease
	}
	st.policy.add(time.Now(), sent, d, tasks)
	st.dispatchLocked(false)
	if len(leases) > 0 && time.Since(sent) > st.cfg.LeaseFor/8 {
		trySignal(st.renewNow)
	}
}

// dispatch releases and starts queued leases as the policy directs.
func (st *runState[T]) dispatch() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.dispatchLocked(false)
}

// dispatchLocked is dispatch with st.mu held. If the caller is a worker, the first lease to start is returned
// for it to run.
func (st *runState[T]) dispatchLocked(isWorker bool) (next *heldLease[T]) {
	now := time.Now()
	unstarted := st.policy.expire(now)
	if st.starting.Err() != nil {
		unstarted = append(unstarted, st.policy.takeUnstarted(now)...)
	}
	if len(unstarted) > 0 {
		go st.release(unstarted)
	}
	for t := st.policy.start(now); t != nil; t = st.policy.start(now) {
		if isWorker && next == nil {
			next = t.lease
		} else {
			st.active.Go(func() { st.runWorker(t.lease) })
		}
	}
	if at := st.policy.deadline(now); !at.IsZero() && (!st.deadline.After(now) || at.Before(st.deadline)) {
		st.deadline = at
		st.timer.Reset(at.Sub(now))
	}
	return next
}

// runWorker runs h, and then further leases until none is ready to start.
func (st *runState[T]) runWorker(h *heldLease[T]) {
	for h != nil {
		st.source.Work(&h.Job, h.sourceLease)
		st.mu.Lock()
		st.policy.complete(time.Now(), &h.task)
		h = st.dispatchLocked(true)
		st.mu.Unlock()
		trySignal(st.demandChanged)
	}
}

// release releases leases that were not started, and wakes this and other processes to claim them.
func (st *runState[T]) release(tasks []*task[*heldLease[T]]) {
	leases, holds := make([]T, len(tasks)), make(map[T]*heldLease[T], len(tasks))
	for i, t := range tasks {
		leases[i], holds[t.lease.sourceLease] = t.lease.sourceLease, t.lease
	}
	st.source.Release(st.cleaning, leases, func(l T) {
		st.source.Notify()
		st.Wake("")
		st.removeLease(holds[l], false)
	})
}

// removeLease stops tracking a finished lease. If due is true, its work is claimed again.
func (st *runState[T]) removeLease(h *heldLease[T], due bool) {
	st.mu.Lock()
	now := time.Now()
	st.policy.forget(now, &h.task)
	delete(st.held, h.sourceLease)
	if st.byID[h.ID] == h {
		delete(st.byID, h.ID)
	}
	if due = due || h.wakeCount > 0; due {
		st.wakeLocked(h.ID)
		st.unannouncedDue = earliest(st.unannouncedDue, now)
	}
	st.pollAtLocked(now.Add(minPollInterval)) // the lease may have scheduled a retry or timer that is due soon
	st.mu.Unlock()
	if due && st.starting.Err() != nil { // this runner is stopping and will not claim the work
		st.source.Notify() // st.mu must not be held: listeners call Wake with the notifier's lock held
	}
	h.expiryTimer.Stop()
	h.cancel(nil)
	trySignal(st.demandChanged)
	st.active.Done()
}
