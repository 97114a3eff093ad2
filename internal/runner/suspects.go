package runner

import (
	"sync"
	"time"
)

// Suspects separates work during which processes keep dying, so that a poison message is
// dead-lettered and its neighbours are not. The runners of one store share it, because a crash ends
// them all. The zero value is ready.
//
// From the second consecutive crash on, each one halves how many suspects run together. A last attempt
// pauses all other work: it waits until nothing runs, and nothing starts until it has returned. Those
// pauses last one lease in total.
type Suspects struct {
	mu       sync.Mutex
	admitted map[*Item]admission
	busy     int // workers of all runners
	pause    struct {
		start, end time.Time     // of the latest one
		spent      time.Duration // on those before it
	}
}

// admission is how a suspect limits others.
type admission struct {
	limit int       // the most suspects, itself included
	until time.Time // it may hang, so its limit ends
}

// lastAttemptLeases is for how many leases a last attempt keeps other suspects from starting, and after
// how many without a pause there may be pauses again.
const lastAttemptLeases = 10

func (i *Item) isSuspect() bool { return i.Crashes > 1 || i.Crashes == 1 && i.LastAttempt }

// admit reports whether a suspect may start beside the others. If so, dismiss must follow.
func (s *Suspects) admit(now time.Time, item *Item, workers int, leaseFor time.Duration) bool {
	own := admission{max(workers>>(item.Crashes-1), 1), now.Add(leaseFor)}
	if item.LastAttempt {
		own = admission{1, now.Add(lastAttemptLeases * leaseFor)}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	allowed, others := own.limit, 0
	for _, other := range s.admitted {
		if now.Before(other.until) {
			allowed, others = min(allowed, other.limit), others+1
		}
	}
	if others >= allowed {
		return false
	}
	if s.admitted == nil {
		s.admitted = map[*Item]admission{}
	}
	if s.admitted[item] = own; item.LastAttempt {
		s.startPause(now, leaseFor)
	}
	return true
}

func (s *Suspects) startPause(now time.Time, leaseFor time.Duration) {
	p := &s.pause
	if p.spent += p.end.Sub(p.start); now.Sub(p.end) > lastAttemptLeases*leaseFor {
		p.spent = 0
	}
	p.start, p.end = now, now.Add(max(leaseFor-p.spent, 0))
}

// dismiss is called when an admitted suspect has returned, or will not start.
func (s *Suspects) dismiss(now time.Time, item *Item) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if item.LastAttempt && now.Before(s.admitted[item].until) && now.Before(s.pause.end) {
		s.pause.end = now
	}
	delete(s.admitted, item)
}

// count changes the number of busy workers.
func (s *Suspects) count(change int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.busy += change
}

// paused reports whether a last attempt keeps other work from starting.
func (s *Suspects) paused(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return now.Before(s.pause.end)
}

// quiet reports whether an admitted last attempt may start: nothing runs, or half of its pause is over.
func (s *Suspects) quiet(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.busy == 0 || now.Sub(s.pause.start) >= s.pause.end.Sub(now)
}
