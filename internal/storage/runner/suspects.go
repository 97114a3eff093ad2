package runner

import (
	"sync"
	"time"
)

// Suspects isolates the work that crashes the process, so that work that merely ran at the same time is not
// dead-lettered too. All relays of a mongostore.Store share one Suspects, as do all handlers of an outbox.Bus, because
// a crash kills them all. The zero value is ready to use.
//
// Work that was running during repeated crashes is a suspect. The number of suspects that may run at once starts at the
// worker count and halves with each crash after the first. A suspect that hangs stops counting against that limit after
// LeaseFor, or after 10 times LeaseFor in its last attempt.
//
// For a suspect's last allowed attempt, other work is paused so that the suspect runs alone. These pauses total at most
// LeaseFor. The total is reset after 10 times LeaseFor without a pause.
type Suspects struct {
	mu                   sync.Mutex
	runningCrashSuspects map[*Item]crashSuspectConcurrencyLimit
	startedLeaseCount    int // leases of all runners that have been started and are not yet finished
	otherWorkPause       struct {
		start, end time.Time     // when the latest pause of other work began and ends
		spent      time.Duration // total duration of earlier pauses
	}
}

// crashSuspectConcurrencyLimit limits how many tasks that may have crashed the process can run at once.
type crashSuspectConcurrencyLimit struct {
	maxConcurrent int       // limit on concurrent tasks that may have crashed the process
	expiresAt     time.Time // when the limit is lifted, so that a hung task cannot block others forever
}

// If a task that is suspected of crashing the process hangs in its last allowed attempt, other suspected
// tasks wait for at most finalAttemptTimeoutInLeasePeriods times LeaseFor.
const finalAttemptTimeoutInLeasePeriods = 10

func (i *Item) isSuspectedOfCrashing() bool { return i.Crashes > 1 || i.Crashes == 1 && i.LastAttempt }

// tryReserveSlotForCrashRetry reports whether an item suspected of causing crashes may start now. If so, the caller
// must call removeCrashSuspect later.
func (s *Suspects) tryReserveSlotForCrashRetry(now time.Time, item *Item, workers int, leaseFor time.Duration) bool {
	own := crashSuspectConcurrencyLimit{max(workers>>(item.Crashes-1), 1), now.Add(leaseFor)}
	if item.LastAttempt {
		own = crashSuspectConcurrencyLimit{1, now.Add(finalAttemptTimeoutInLeasePeriods * leaseFor)}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	allowed := own.maxConcurrent
	others := 0
	for _, other := range s.runningCrashSuspects {
		if now.Before(other.expiresAt) {
			allowed = min(allowed, other.maxConcurrent)
			others++
		}
	}
	if others >= allowed {
		return false
	}
	if s.runningCrashSuspects == nil {
		s.runningCrashSuspects = map[*Item]crashSuspectConcurrencyLimit{}
	}
	s.runningCrashSuspects[item] = own
	if item.LastAttempt {
		s.pauseWorkToIsolateCrashSuspect(now, leaseFor)
	}
	return true
}

func (s *Suspects) pauseWorkToIsolateCrashSuspect(now time.Time, leaseFor time.Duration) {
	p := &s.otherWorkPause
	// Other work is paused for at most one lease duration in total; after that, new pauses have zero length.
	p.spent += p.end.Sub(p.start)
	// The total is reset after a long time without a pause.
	if now.Sub(p.end) > finalAttemptTimeoutInLeasePeriods*leaseFor {
		p.spent = 0
	}
	p.start = now
	p.end = now.Add(max(leaseFor-p.spent, 0))
}

// removeCrashSuspect frees the place that tryReserveSlotForCrashRetry gave to an item, if any, so that other work can start.
func (s *Suspects) removeCrashSuspect(now time.Time, item *Item) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if item.LastAttempt && now.Before(s.runningCrashSuspects[item].expiresAt) && now.Before(s.otherWorkPause.end) {
		s.otherWorkPause.end = now
	}
	delete(s.runningCrashSuspects, item)
}

func (s *Suspects) addStartedLeases(change int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.startedLeaseCount += change
}

// isPausedToIsolateCrashSuspect reports whether work must wait so that a task that may crash the process can run alone.
func (s *Suspects) isPausedToIsolateCrashSuspect(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return now.Before(s.otherWorkPause.end)
}

// mayStartFinalAttempt reports whether a task that may have crashed the process can start its last attempt.
// The task waits a while for all started leases to be finished, so that another crash is not blamed on other work.
func (s *Suspects) mayStartFinalAttempt(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	// Other work is paused. Wait for started leases for at most half of the pause, to leave time for the task.
	return s.startedLeaseCount == 0 || now.Sub(s.otherWorkPause.start) >= s.otherWorkPause.end.Sub(now)
}
