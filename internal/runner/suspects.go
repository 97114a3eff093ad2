package runner

import (
	"sync"
	"time"
)

// Suspects separates work during which processes keep dying, so that a poison message is
// dead-lettered and its neighbours are not. The runners of one store share it, because a crash ends
// them all. The zero value is ready.
//
// From the second consecutive crash on, each one halves how many suspects run together. On its last
// attempt a suspect is the only one, and no other work starts while it runs. Those pauses last one
// lease in total.
type Suspects struct {
	mu      sync.Mutex
	running map[*Item]int // the most suspects that each allows, itself included
	pause   struct {
		start, end time.Time     // of the latest one
		spent      time.Duration // on those before it
	}
}

// pauseRefill is after how many leases without a pause there may be pauses again.
const pauseRefill = 10

func (i *Item) isSuspect() bool { return i.Crashes > 1 || i.Crashes == 1 && i.LastAttempt }

// admit reports whether an item may start now. If so, leave must follow.
func (s *Suspects) admit(now time.Time, item *Item, workers int, leaseFor time.Duration) bool {
	if !item.isSuspect() {
		return true
	}
	limit := max(workers>>(item.Crashes-1), 1)
	if item.LastAttempt {
		limit = 1
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	allowed := limit
	for _, other := range s.running {
		allowed = min(allowed, other)
	}
	if len(s.running) >= allowed {
		return false
	}
	if s.running == nil {
		s.running = map[*Item]int{}
	}
	if s.running[item] = limit; item.LastAttempt {
		s.startPause(now, leaseFor)
	}
	return true
}

func (s *Suspects) startPause(now time.Time, leaseFor time.Duration) {
	p := &s.pause
	if p.spent += p.end.Sub(p.start); now.Sub(p.end)/pauseRefill > leaseFor {
		p.spent = 0
	}
	p.start, p.end = now, now.Add(max(leaseFor-p.spent, 0))
}

// leave is called when an admitted item has returned.
func (s *Suspects) leave(now time.Time, item *Item) {
	if !item.isSuspect() {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if delete(s.running, item); item.LastAttempt && now.Before(s.pause.end) {
		s.pause.end = now
	}
}

// pauseEnd is the time until which no work may start.
func (s *Suspects) pauseEnd() time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pause.end
}
