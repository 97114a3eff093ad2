package runner

import (
	"context"
	"time"
)

// hold is a lease that is queued, running or being ended.
type hold[T any] struct {
	Job
	task[*hold[T]]
	of       T
	distrust *time.Timer
	woken    int // calls of Wake while it was held
}

// newHold holds a lease that was claimed at a time. It is trusted for half of LeaseFor, counted from then:
// clocks may differ by a quarter, and a cancelled handler needs the rest to notice.
func (st *stage[T]) newHold(l T, sent time.Time) *hold[T] {
	h := &hold[T]{of: l}
	h.Item, h.lease = st.source.Describe(l), h
	h.ctx, h.cancel = context.WithCancelCause(st.handling)
	h.stop, h.now, h.done = st.stop, st.cfg.Now, func(due bool) { st.letGo(h, due) }
	trust := st.cfg.LeaseFor/2 - time.Since(sent)
	if trust <= 0 {
		h.cancel(st.cfg.Lost) // before a worker sees it
	}
	h.distrust = time.AfterFunc(trust, func() { h.cancel(st.cfg.Lost) })
	return h
}

// enqueue queues the leases of a claim that was sent at a time.
func (st *stage[T]) enqueue(leases []T, d Demand, sent time.Time) {
	tasks := make([]*task[*hold[T]], len(leases))
	for i, l := range leases {
		tasks[i] = &st.newHold(l, sent).task
	}
	st.active.Add(len(tasks))
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, t := range tasks {
		st.held[t.lease.of], st.byID[t.ID] = t.lease, t.lease
	}
	st.policy.add(time.Now(), sent, d, tasks)
	st.dispatchLocked(false)
	if len(leases) > 0 && time.Since(sent) > st.cfg.LeaseFor/8 {
		signal(st.late)
	}
}

// dispatch releases and starts queued leases, as the policy says.
func (st *stage[T]) dispatch() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.dispatchLocked(false)
}

// dispatchLocked is dispatch. If the caller is a worker, it returns the first lease for it to run.
func (st *stage[T]) dispatchLocked(worker bool) (own *hold[T]) {
	now := time.Now()
	unstarted := st.policy.expire(now)
	if st.starting.Err() != nil {
		unstarted = append(unstarted, st.policy.clear(now)...)
	}
	if len(unstarted) > 0 {
		go st.release(unstarted)
	}
	for t := st.policy.start(now); t != nil; t = st.policy.start(now) {
		if worker && own == nil {
			own = t.lease
		} else {
			st.active.Go(func() { st.work(t.lease) })
		}
	}
	if at := st.policy.deadline(now); !at.IsZero() && (!st.deadline.After(now) || at.Before(st.deadline)) {
		st.deadline = at
		st.timer.Reset(at.Sub(now))
	}
	return own
}

// work runs one lease after the other, as long as there is one to start.
func (st *stage[T]) work(h *hold[T]) {
	for h != nil {
		st.source.Work(&h.Job, h.of)
		st.mu.Lock()
		st.policy.complete(time.Now(), &h.task)
		h = st.dispatchLocked(true)
		st.mu.Unlock()
		signal(st.changed)
	}
}

// release ends leases that were not started. They are due again, here and elsewhere.
func (st *stage[T]) release(tasks []*task[*hold[T]]) {
	leases, holds := make([]T, len(tasks)), make(map[T]*hold[T], len(tasks))
	for i, t := range tasks {
		leases[i], holds[t.lease.of] = t.lease.of, t.lease
	}
	st.source.Release(st.cleaning, leases, func(l T) {
		st.source.Notify()
		st.Wake("")
		st.letGo(holds[l], false)
	})
}

// letGo forgets a lease that has ended. due says that it has left work behind.
func (st *stage[T]) letGo(h *hold[T], due bool) {
	st.mu.Lock()
	now := time.Now()
	st.policy.forget(now, &h.task)
	delete(st.held, h.of)
	if st.byID[h.ID] == h {
		delete(st.byID, h.ID)
	}
	if due = due || h.woken > 0; due {
		st.wakeLocked(h.ID)
		st.unannounced = earliest(st.unannounced, now)
	}
	st.pollAtLocked(now.Add(firstPoll)) // it may have left something behind that is due soon
	st.mu.Unlock()
	if due && st.starting.Err() != nil { // this runner will not claim it
		st.source.Notify() // without the lock: a listener holds the notifier's while it calls Wake
	}
	h.distrust.Stop()
	h.cancel(nil)
	signal(st.changed)
	st.active.Done()
}
