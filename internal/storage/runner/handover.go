package runner

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// The write that creates work can also take its lease and pass it to the runner, which saves a claim. This is called a handover. The
// writer first reserves a worker, so that the lease does not wait in this process while another process is idle.

// Reservation keeps a worker free for a lease that a write outside the runner is taking. It is not safe for concurrent use.
type Reservation[T comparable] struct {
	runner     *activeRunner[T]
	reservedAt time.Time
	// takeWait returns true at most once, and only if Run is still waiting for the reservation. The caller that gets true
	// must call activeLeasesAndWorkers.Done.
	takeWait func() bool
}

// Reserve reserves a worker. It returns nil unless Run is in progress, a worker is free, and no older work is known to
// be waiting. The caller must call End.
//
// During a shutdown, Run waits for End as long as it would for a claim in flight. Otherwise the process could exit just
// after the write has taken its lease, and the work would wait until the lease expires.
func (r *Runner[T]) Reserve() *Reservation[T] {
	r.mu.Lock()
	defer r.mu.Unlock()
	st := r.active
	now := time.Now()
	if st == nil || st.callerCtx.Err() != nil || !st.policy.tryReserveForWrite(now) {
		return nil
	}
	st.activeLeasesAndWorkers.Add(1)
	return &Reservation[T]{runner: st, reservedAt: now, takeWait: context.AfterFunc(st.inFlightWriteCtx, st.activeLeasesAndWorkers.Done)}
}

// Context returns the ctx for the write, which ends when Run stops waiting for it.
func (res *Reservation[T]) Context() context.Context { return res.runner.inFlightWriteCtx }

// HandOver passes the lease to the runner, which measures the lease's age from the call of Reserve. It returns false if
// Run has stopped waiting for the reservation, or the lease is overdue for a renewal. The caller must then release the
// lease.
func (res *Reservation[T]) HandOver(lease T) bool {
	if time.Since(res.reservedAt) > res.runner.renewInterval() || !res.takeWait() {
		return false
	}
	defer res.runner.activeLeasesAndWorkers.Done()
	res.runner.enqueueLeases([]T{lease}, Demand{}, res.reservedAt)
	return true
}

// End ends the reservation. It must be called exactly once, also after HandOver.
func (res *Reservation[T]) End() {
	st := res.runner
	st.mu.Lock()
	st.policy.reservations.forWrites--
	st.mu.Unlock()
	wait.TrySend(st.workerCapacityChanged, struct{}{})
	if res.takeWait() {
		st.activeLeasesAndWorkers.Done()
	}
}

// reserveForClaim implements Demand.Reserve. If workers are free, a claim stores its leases as started, so that a crash
// counts as an attempt. Without this reservation, a handover could take one of those workers. The claimed entry would
// then wait, and a crash meanwhile would count against it although its handler never ran.
func (st *activeRunner[T]) reserveForClaim(n int) (startsAtOnce bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.policy.reserveForClaim(n)
}

func (st *activeRunner[T]) setCaughtUp(isCaughtUp bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.policy.reservations.isCaughtUp = isCaughtUp
}

// workerReservations counts the idle workers that are promised to leases which are still being written.
type workerReservations struct {
	forWrites, forClaim int
	lastReservedAt      time.Time // when a write last reserved a worker
	// isCaughtUp means that no due work is known to wait in the database, so a handover would not overtake older work. It
	// becomes true when a poll has claimed all due work, and false when the claim loop has to wait for a worker. It is
	// never true during Drain.
	isCaughtUp bool
}

func (p *schedulingPolicy[T]) tryReserveForWrite(now time.Time) bool {
	r := &p.reservations
	isWorkWaiting := !r.isCaughtUp || len(p.queue) > 0 || p.taskAwaitingFinalAttempt != nil
	if isWorkWaiting || len(p.running)+r.forWrites+r.forClaim >= p.workerCount || p.crashSuspects.isPausedToIsolateCrashSuspect(now) {
		return false
	}
	r.forWrites++
	r.lastReservedAt = now
	return true
}

func (p *schedulingPolicy[T]) reserveForClaim(n int) (startsAtOnce bool) {
	p.reservations.forClaim = n
	return len(p.running)+p.reservations.forWrites+n <= p.workerCount
}

// unavailableToClaims returns how many idle workers are reserved for handovers, and so must not get claimed work. It
// ignores the reservations once even the latest is older than maxPrefetchWindow. Otherwise a commit that waits for a
// transaction's lock would keep a worker idle for that whole time.
func (r *workerReservations) unavailableToClaims(now time.Time) int {
	if now.Sub(r.lastReservedAt) > maxPrefetchWindow {
		return 0
	}
	return r.forWrites
}
