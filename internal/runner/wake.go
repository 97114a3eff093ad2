package runner

import "time"

// The claim loop sleeps between polls. The methods in this file wake it early, and never block.

// maxWokenIDs limits the IDs remembered while the claim loop is busy. An ordinary claim finds the rest.
const maxWokenIDs = 64

// Wake reports that the work with the given ID is due; "" means any work. If this runner holds its lease, the
// work is claimed again when the lease is finished.
func (r *Runner[T]) Wake(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.running {
		return
	}
	if h := r.byID[id]; h != nil && id != "" {
		h.wakeCount++
		return
	}
	r.wakeLocked(id)
}

func (r *Runner[T]) wakeLocked(id string) {
	if len(r.wokenIDs) < maxWokenIDs {
		r.wokenIDs = append(r.wokenIDs, id)
	}
	trySignal(r.wake)
}

// WakeAt schedules a poll no later than t.
func (r *Runner[T]) WakeAt(t time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pollAtLocked(t)
}

func (r *Runner[T]) pollAtLocked(t time.Time) {
	if r.nextPoll.IsZero() || t.Before(r.nextPoll) {
		r.nextPoll = t
		trySignal(r.pollMoved)
	}
}

// TakeWakeCount returns and resets the number of Wake calls for a held lease. The caller becomes responsible
// for reading the new work.
func (r *Runner[T]) TakeWakeCount(id string) (n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := r.byID[id]
	if h != nil {
		n, h.wakeCount = h.wakeCount, 0
	}
	return n
}

// Holds reports whether this runner holds the lease with the given ID.
func (r *Runner[T]) Holds(id string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.byID[id] != nil
}

// Busy reports whether new work would have to wait for a worker.
func (r *Runner[T]) Busy() bool { return r.numHeld() >= r.cfg.Workers }

func (r *Runner[T]) numHeld() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.held)
}

// NotifyIfDelayed makes the runner notify other processes if work that is due at the given time has to wait
// for a worker. Callers use it when they skip the notification because a local worker is idle.
func (r *Runner[T]) NotifyIfDelayed(due time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.unannouncedDue = earliest(r.unannouncedDue, due)
}

// takeUnannounced returns and clears the time passed to NotifyIfDelayed, or returns zero if it is after by.
func (r *Runner[T]) takeUnannounced(by time.Time) (due time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.unannouncedDue.After(by) {
		due, r.unannouncedDue = r.unannouncedDue, time.Time{}
	}
	return due
}

func (r *Runner[T]) takeWokenIDs() (ids []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ids, r.wokenIDs = r.wokenIDs, nil
	return ids
}

// beginPoll reports whether a poll is due. If so, it clears nextPoll to collect new WakeAt calls.
func (r *Runner[T]) beginPoll(planned time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	due := !earliest(r.nextPoll, planned).After(time.Now())
	if due {
		r.nextPoll = time.Time{}
	}
	return due
}

// schedulePoll sets and returns the time of the next poll: next, or an earlier time requested by WakeAt.
func (r *Runner[T]) schedulePoll(next time.Time) time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.nextPoll = earliest(r.nextPoll, next)
	return r.nextPoll
}

// earliest returns the earlier of a and b, or b if a is zero.
func earliest(a, b time.Time) time.Time {
	if a.IsZero() || b.Before(a) {
		return b
	}
	return a
}
