package runner

import (
	"sync"
	"time"
)

// Suspects isolates work that was running during repeated crashes (a suspect), so that only the poison
// message is dead-lettered, not the work that ran alongside it. All runners of a store share one Suspects,
// because a crash kills them all. The zero value is ready to use.
//
// From the second consecutive crash on, each crash halves the number of suspects that may run concurrently.
// The final attempt, after which a crash dead-letters the work, runs alone: it waits until nothing is
// running, and nothing starts until it returns. These pauses total at most one lease duration.
type Suspects struct {
	mu              sync.Mutex
	runningSuspects map[*Item]concurrencyLimit
	busyWorkerCount int // number of busy workers across all runners
	otherWorkPause  struct {
		start, end time.Time     // when the latest pause of other work began and ends
		spent      time.Duration // total duration of earlier pauses
	}
}

// concurrencyLimit restricts how many tasks suspected of causing crashes may run alongside one such task.
type concurrencyLimit struct {
	maxConcurrent int       // maximum number of suspected tasks that run at once, including this one
	expiresAt     time.Time // when the limit is lifted, so that a hung task cannot block others forever
}

// finalAttemptTimeoutInLeasePeriods is how long, in multiples of LeaseFor, a task's final attempt before
// dead-lettering blocks other tasks suspected of causing crashes. The total time for which other work has
// been paused is also reset after that long without a pause.
const finalAttemptTimeoutInLeasePeriods = 10

func (i *Item) isSuspectedOfCrashing() bool { return i.Crashes > 1 || i.Crashes == 1 && i.LastAttempt }

// tryAdmitSuspect reports whether an item suspected of causing crashes may start now. If so, the caller must
// call removeSuspect later.
func (s *Suspects) tryAdmitSuspect(now time.Time, item *Item, workers int, leaseFor time.Duration) bool {
	own := concurrencyLimit{max(workers>>(item.Crashes-1), 1), now.Add(leaseFor)}
	if item.LastAttempt {
		own = concurrencyLimit{1, now.Add(finalAttemptTimeoutInLeasePeriods * leaseFor)}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	allowed, others := own.maxConcurrent, 0
	for _, other := range s.runningSuspects {
		if now.Before(other.expiresAt) {
			allowed, others = min(allowed, other.maxConcurrent), others+1
		}
	}
	if others >= allowed {
		return false
	}
	if s.runningSuspects == nil {
		s.runningSuspects = map[*Item]concurrencyLimit{}
	}
	if s.runningSuspects[item] = own; item.LastAttempt {
		s.pauseOtherWork(now, leaseFor)
	}
	return true
}

func (s *Suspects) pauseOtherWork(now time.Time, leaseFor time.Duration) {
	p := &s.otherWorkPause
	if p.spent += p.end.Sub(p.start); now.Sub(p.end) > finalAttemptTimeoutInLeasePeriods*leaseFor {
		p.spent = 0
	}
	p.start, p.end = now, now.Add(max(leaseFor-p.spent, 0))
}

// removeSuspect undoes tryAdmitSuspect, once the item's handler has returned or will not be started.
func (s *Suspects) removeSuspect(now time.Time, item *Item) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if item.LastAttempt && now.Before(s.runningSuspects[item].expiresAt) && now.Before(s.otherWorkPause.end) {
		s.otherWorkPause.end = now
	}
	delete(s.runningSuspects, item)
}

func (s *Suspects) addBusyWorkers(change int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.busyWorkerCount += change
}

// isOtherWorkPaused reports whether new work must wait so that a suspected poison message can run alone.
func (s *Suspects) isOtherWorkPaused(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return now.Before(s.otherWorkPause.end)
}

// mayStartFinalAttempt reports whether a suspected poison message that waits to run alone may start: no
// worker is busy, or half of the time for which other work is paused has elapsed.
func (s *Suspects) mayStartFinalAttempt(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.busyWorkerCount == 0 || now.Sub(s.otherWorkPause.start) >= s.otherWorkPause.end.Sub(now)
}
