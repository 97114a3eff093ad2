package runner

import (
	"sync"
	"time"
)

// Suspects isolates suspects: work that was running during repeated crashes. That way only the poison message
// is dead-lettered, not the work that ran alongside it. All runners of a store share one Suspects, because a
// crash kills them all. The zero value is ready to use.
//
// From the second consecutive crash on, each crash halves the number of suspects that may run concurrently. A
// last attempt pauses all other work: it waits until nothing is running, and nothing starts until it returns.
// These pauses total at most one lease duration.
type Suspects struct {
	mu       sync.Mutex
	admitted map[*Item]admission
	busy     int // number of busy workers across all runners
	pause    struct {
		start, end time.Time     // bounds of the latest pause
		spent      time.Duration // total duration of earlier pauses
	}
}

// admission is the limit that a running suspect imposes on other suspects.
type admission struct {
	limit int       // maximum concurrent suspects, including this one
	until time.Time // the limit expires, in case the suspect hangs
}

// lastAttemptLeasePeriods is how long, in multiples of LeaseFor, a last attempt blocks other suspects. The
// pause budget is also reset after that long without a pause.
const lastAttemptLeasePeriods = 10

func (i *Item) isSuspect() bool { return i.Crashes > 1 || i.Crashes == 1 && i.LastAttempt }

// admit reports whether a suspect may start now. If so, the caller must call dismiss later.
func (s *Suspects) admit(now time.Time, item *Item, workers int, leaseFor time.Duration) bool {
	own := admission{max(workers>>(item.Crashes-1), 1), now.Add(leaseFor)}
	if item.LastAttempt {
		own = admission{1, now.Add(lastAttemptLeasePeriods * leaseFor)}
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
	if p.spent += p.end.Sub(p.start); now.Sub(p.end) > lastAttemptLeasePeriods*leaseFor {
		p.spent = 0
	}
	p.start, p.end = now, now.Add(max(leaseFor-p.spent, 0))
}

// dismiss removes an admitted suspect that has returned or will not start.
func (s *Suspects) dismiss(now time.Time, item *Item) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if item.LastAttempt && now.Before(s.admitted[item].until) && now.Before(s.pause.end) {
		s.pause.end = now
	}
	delete(s.admitted, item)
}

func (s *Suspects) addBusyWorkers(change int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.busy += change
}

// isPaused reports whether a last attempt is blocking other work from starting.
func (s *Suspects) isPaused(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return now.Before(s.pause.end)
}

// mayStartLastAttempt reports whether no worker is busy, or half of the last attempt's pause has elapsed.
func (s *Suspects) mayStartLastAttempt(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.busy == 0 || now.Sub(s.pause.start) >= s.pause.end.Sub(now)
}
