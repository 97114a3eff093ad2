package runner

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// The write that creates work can also take its lease, which saves a claim. The writer first reserves a worker, so that
// the lease does not wait in this process while another process is idle.

// Reservation keeps a worker free for a lease that a write outside the runner is taking. It is not safe for concurrent use.
type Reservation[T comparable] struct {
	runner     *activeRunner[T]
	reservedAt time.Time
	// takeWait reports whether Run is still waiting for the reservation. If so, the caller must end that wait.
	takeWait func() bool
}

// Reserve reserves a worker. It returns nil unless Run is in progress, a worker is free, and no older work is known to
// wait. The caller must call End. Run waits for that as long as it would for a claim. Otherwise a stop would leave the
// write's lease behind.
func (r *Runner[T]) Reserve() *Reservation[T] {
	r.mu.Lock()
	defer r.mu.Unlock()
	st, now := r.active, time.Now()
	if st == nil || st.callerCtx.Err() != nil || !st.policy.tryReserveForWrite(now) {
		return nil
	}
	st.activeLeasesAndWorkers.Add(1)
	return &Reservation[T]{runner: st, reservedAt: now, takeWait: context.AfterFunc(st.inFlightWriteCtx, st.activeLeasesAndWorkers.Done)}
}

// HandOver passes the lease to the runner, which counts its time from Reserve. It returns false if Run has stopped
// waiting, or the lease is overdue for a renewal. The caller must then release the lease.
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

// reserveForClaim implements Demand.Reserve. Without it, a write could take the worker of a lease that the claim has not
// marked as queued, and a crash during that lease's wait would count against an untried entry.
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
	lastReservedAt      time.Time // for a write
	// isCaughtUp means that no due work is known to wait in the database, so new work overtakes nothing. It holds from a
	// poll that has taken all due work until the claimer has to wait for a worker. It never holds during Drain.
	isCaughtUp bool
}

func (p *schedulingPolicy[T]) tryReserveForWrite(now time.Time) bool {
	r := &p.reservations
	isWorkWaiting := !r.isCaughtUp || len(p.queue) > 0 || p.taskAwaitingFinalAttempt != nil
	if isWorkWaiting || len(p.running)+r.forWrites+r.forClaim >= p.workerCount || p.crashSuspects.isPausedToIsolateCrashSuspect(now) {
		return false
	}
	r.forWrites, r.lastReservedAt = r.forWrites+1, now
	return true
}

func (p *schedulingPolicy[T]) reserveForClaim(n int) (startsAtOnce bool) {
	p.reservations.forClaim = n
	return len(p.running)+p.reservations.forWrites+n <= p.workerCount
}

// unavailableToClaims returns how many idle workers a claim must leave to writes. A slow write loses that right, because a
// transaction may block it for a long time.
func (r *workerReservations) unavailableToClaims(now time.Time) int {
	if now.Sub(r.lastReservedAt) > maxPrefetchWindow {
		return 0
	}
	return r.forWrites
}
