package runner

import (
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// The claim loop sleeps between polls. The methods in this file wake it early, and never block.

// maxWakeRequestIDs limits how many IDs passed to Wake are remembered. Dropping further IDs is harmless,
// because the next claim looks for all due work.
const maxWakeRequestIDs = 64

// Wake tells the runner that the work with the given ID is due. An empty ID means any work. If the runner
// already holds a lease on that work, it claims the work again after finishing the lease.
func (r *Runner[T]) Wake(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.active == nil {
		return
	}
	if h := r.heldLeasesByID[id]; h != nil && id != "" {
		h.newWorkNotifications++
		return
	}
	r.wakeLocked(id)
}

func (r *Runner[T]) wakeLocked(id string) {
	if len(r.idsFromWakeCalls) < maxWakeRequestIDs {
		r.idsFromWakeCalls = append(r.idsFromWakeCalls, id)
	}
	wait.TrySend(r.wakeSignal, struct{}{})
}

// WakeDrain makes a Drain that waits for running work look for new work at once.
func (r *Runner[T]) WakeDrain() { wait.TrySend(r.drainSignal, struct{}{}) }

// WakeAt schedules a poll no later than t.
func (r *Runner[T]) WakeAt(t time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pollNoLaterThanLocked(t)
}

func (r *Runner[T]) pollNoLaterThanLocked(t time.Time) {
	if r.nextPollAt.IsZero() || t.Before(r.nextPollAt) {
		r.nextPollAt = t
		wait.TrySend(r.pollRescheduled, struct{}{})
	}
}

// TakeWakeCount returns the number of Wake calls for id while this runner held the lease on id, and resets the count.
// Such calls do not start a claim, so if the result is positive, the caller must load the new work itself.
func (r *Runner[T]) TakeWakeCount(id string) (n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := r.heldLeasesByID[id]
	if h != nil {
		n = h.newWorkNotifications
		h.newWorkNotifications = 0
	}
	return n
}

// Holds reports whether this runner holds the lease with the given ID.
func (r *Runner[T]) Holds(id string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.heldLeasesByID[id] != nil
}

// Busy reports whether new work would have to wait for a worker.
func (r *Runner[T]) Busy() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.active != nil && len(r.heldLeases)+r.active.policy.reservations.forWrites >= r.cfg.Workers
}

func (r *Runner[T]) numHeldLeases() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.heldLeases)
}

// NotifyIfDelayed records that work is due at the given time. If no local worker becomes free for the work
// soon after, the runner notifies other processes. This saves a notification when a local worker is free.
func (r *Runner[T]) NotifyIfDelayed(due time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.earliestDueTimeToNotifyPeersOf = earlierTime(r.earliestDueTimeToNotifyPeersOf, due)
}

// popDueTimeToNotifyPeersOf returns and clears the earliest due time recorded by NotifyIfDelayed. If there
// is none, or it is after cutoff, the method clears nothing and returns the zero time.
func (r *Runner[T]) popDueTimeToNotifyPeersOf(cutoff time.Time) (due time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.earliestDueTimeToNotifyPeersOf.After(cutoff) {
		due = r.earliestDueTimeToNotifyPeersOf
		r.earliestDueTimeToNotifyPeersOf = time.Time{}
	}
	return due
}

func (r *Runner[T]) drainIDsFromWakeCalls() (ids []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ids = r.idsFromWakeCalls
	r.idsFromWakeCalls = nil
	return ids
}

// tryBeginScheduledPoll reports whether it is time to poll the database for due work, because the given time or r.nextPollAt has
// passed. If so, it clears r.nextPollAt. That field keeps the earliest requested poll time, so a past time left there would prevent
// scheduling the next poll.
func (r *Runner[T]) tryBeginScheduledPoll(planned time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	due := !earlierTime(r.nextPollAt, planned).After(time.Now())
	if due {
		r.nextPollAt = time.Time{}
	}
	return due
}

// schedulePoll sets and returns the time of the next poll: the given time, or an earlier time requested by WakeAt.
func (r *Runner[T]) schedulePoll(next time.Time) time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.nextPollAt = earlierTime(r.nextPollAt, next)
	return r.nextPollAt
}

// earlierTime returns the earlier of a and b, or b if a is zero.
func earlierTime(a, b time.Time) time.Time {
	if a.IsZero() || b.Before(a) {
		return b
	}
	return a
}
