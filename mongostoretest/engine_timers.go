package mongostoretest

import (
	"slices"
	"time"

	"github.com/execstore/mongostore"
)

// deliverCancelledTimers delivers each timer that an event cancels, as if a worker had already claimed it.
func (s *faultScenario) deliverCancelledTimers() {
	s.useNewDatabase()
	w := s.newWorker()
	if w.Timer == nil {
		return
	}
	var before []mongostore.Timer
	for event := range s.faultFreeStates {
		s.mustDeliver(w, event)
		armed := s.armedTimers(w)
		for _, timer := range before {
			if slices.ContainsFunc(armed, func(a mongostore.Timer) bool { return a.ExecutionID == timer.ExecutionID && a.Path == timer.Path }) {
				continue
			}
			_ = w.Timer(s.t.Context(), timer) // an error is acceptable: a relay would retry, and find that the timer no longer exists
			s.requireFaultFreeState(w, event, "%s cancelled the timer %s while a worker was delivering it", w.eventName(event), timer.Path)
		}
		before = armed
	}
}

var endOfTime = time.Date(9999, time.December, 31, 0, 0, 0, 0, time.UTC)

// armedTimers returns the timers of all executions, due or not.
func (s *faultScenario) armedTimers(w engineWorker) []mongostore.Timer {
	s.t.Helper()
	if w.Store == nil {
		s.t.Fatal("mongostoretest: Engine.Store must be set if Engine.Timer is set")
	}
	timers, err := w.Store.DueTimers(s.t.Context(), endOfTime, 0)
	if err != nil {
		s.t.Fatalf("mongostoretest: cannot read timers: %v", err)
	}
	return timers
}
