package runner

import "time"

// The claimer sleeps until work may be due. The methods here wake it earlier. None of them blocks.

// wakesKept bounds the IDs that are kept while the claimer is busy. An ordinary claim finds the rest.
const wakesKept = 64

// Wake says that the work with an ID is due, or with "" that some is. If its lease is held, it is
// claimed again when the lease ends.
func (r *Runner[T]) Wake(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.running {
		return
	}
	if h := r.byID[id]; h != nil && id != "" {
		h.woken++
		return
	}
	r.wakeLocked(id)
}

func (r *Runner[T]) wakeLocked(id string) {
	if len(r.woken) < wakesKept {
		r.woken = append(r.woken, id)
	}
	signal(r.wake)
}

// WakeAt says that some work is due at a time.
func (r *Runner[T]) WakeAt(t time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pollAtLocked(t)
}

func (r *Runner[T]) pollAtLocked(t time.Time) {
	if r.next.IsZero() || t.Before(r.next) {
		r.next = t
		signal(r.sooner)
	}
}

// Rewoken is how often Wake was called for a held lease since it was claimed, or since the last call.
// The caller then looks for that work itself.
func (r *Runner[T]) Rewoken(id string) (times int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := r.byID[id]
	if h != nil {
		times, h.woken = h.woken, 0
	}
	return times
}

// Holds reports whether the lease with an ID is held.
func (r *Runner[T]) Holds(id string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.byID[id] != nil
}

// Busy reports whether new work would have to wait for a worker.
func (r *Runner[T]) Busy() bool { return r.holding() >= r.cfg.Workers }

func (r *Runner[T]) holding() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.held)
}

// NotifyIfDelayed makes the runner notify other processes if work that is due from a time on has to wait
// for its workers. It is for callers that have not notified them, because a worker was idle.
func (r *Runner[T]) NotifyIfDelayed(due time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.unannounced = earliest(r.unannounced, due)
}

// takeUnannounced forgets, and returns, the time given to NotifyIfDelayed if that is not after by; else it is zero.
func (r *Runner[T]) takeUnannounced(by time.Time) (due time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.unannounced.After(by) {
		due, r.unannounced = r.unannounced, time.Time{}
	}
	return due
}

func (r *Runner[T]) takeWakes() (ids []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ids, r.woken = r.woken, nil
	return ids
}

// beginPoll reports whether it is time to poll. If so, it collects the calls of WakeAt from here on.
func (r *Runner[T]) beginPoll(planned time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	due := !earliest(r.next, planned).After(time.Now())
	if due {
		r.next = time.Time{}
	}
	return due
}

// plan returns when to poll next: at the time given, or at an earlier one that WakeAt has named.
func (r *Runner[T]) plan(next time.Time) time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.next = earliest(r.next, next)
	return r.next
}

// earliest is the earlier of two times; a zero a stands for none.
func earliest(a, b time.Time) time.Time {
	if a.IsZero() || b.Before(a) {
		return b
	}
	return a
}
