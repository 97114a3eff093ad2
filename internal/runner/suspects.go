package runner

import (
	"sync"
	"time"
)

// Suspects finds out which work crashes the process, so that innocent work is not dead-lettered with it. A
// suspect is work that was running during repeated crashes. All runners of a store share one Suspects,
// because a crash kills them all. The zero value is ready to use.
//
// From the second consecutive crash on, each crash halves the number of suspects that may run concurrently.
// If one more crash would dead-letter a suspect, other work is paused so that the suspect can run alone.
// These pauses total at most one lease duration.
type Suspects struct {
	mu                   sync.Mutex
	runningCrashSuspects map[*Item]suspectConcurrencyLimit
	busyWorkerCount      int // number of busy workers across all runners
	otherWorkPause       struct {
		start, end time.Time     // when the latest pause of other work began and ends
		spent      time.Duration // total duration of earlier pauses
	}
}

// suspectConcurrencyLimit applies while a task that may have crashed the process is running. It limits how
// many such tasks run at once.
type suspectConcurrencyLimit struct {
	maxConcurrent int       // maximum number of suspected tasks that run at once, including this one
	expiresAt     time.Time // when the limit is lifted, so that a hung task cannot block others forever
}

// finalAttemptTimeoutInLeasePeriods limits, in multiples of LeaseFor, how long a hung task on its last
// attempt can block other tasks that are suspected of crashing the process. The limit on pausing other work
// for last attempts is also reset after this long without a pause.
const finalAttemptTimeoutInLeasePeriods = 10

func (i *Item) isSuspectedOfCrashing() bool { return i.Crashes > 1 || i.Crashes == 1 && i.LastAttempt }

// tryAdmitCrashSuspect reports whether an item suspected of causing crashes may start now. If so, the caller
// must call removeCrashSuspect later.
func (s *Suspects) tryAdmitCrashSuspect(now time.Time, item *Item, workers int, leaseFor time.Duration) bool {
	own := suspectConcurrencyLimit{max(workers>>(item.Crashes-1), 1), now.Add(leaseFor)}
	if item.LastAttempt {
		own = suspectConcurrencyLimit{1, now.Add(finalAttemptTimeoutInLeasePeriods * leaseFor)}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	allowed, others := own.maxConcurrent, 0
	for _, other := range s.runningCrashSuspects {
		if now.Before(other.expiresAt) {
			allowed, others = min(allowed, other.maxConcurrent), others+1
		}
	}
	if others >= allowed {
		return false
	}
	if s.runningCrashSuspects == nil {
		s.runningCrashSuspects = map[*Item]suspectConcurrencyLimit{}
	}
	if s.runningCrashSuspects[item] = own; item.LastAttempt {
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

// removeCrashSuspect undoes tryAdmitCrashSuspect, once the item's handler has returned or will not be
// started.
func (s *Suspects) removeCrashSuspect(now time.Time, item *Item) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if item.LastAttempt && now.Before(s.runningCrashSuspects[item].expiresAt) && now.Before(s.otherWorkPause.end) {
		s.otherWorkPause.end = now
	}
	delete(s.runningCrashSuspects, item)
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

// mayStartFinalAttempt reports whether a task that one more crash would dead-letter may start. The task
// should run alone, so it waits for all workers to become idle. Other work is held back only for a limited
// time, so the task starts anyway once half of that time has passed.
func (s *Suspects) mayStartFinalAttempt(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.busyWorkerCount == 0 || now.Sub(s.otherWorkPause.start) >= s.otherWorkPause.end.Sub(now)
}
