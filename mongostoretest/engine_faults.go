package mongostoretest

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
)

// deliverEachEventTwice checks that duplicate events change nothing. It delivers each event twice in a row,
// and all of them once more at the end.
func (s *faultScenario) deliverEachEventTwice() {
	s.useNewDatabase()
	w := s.newWorker()
	for event := range s.faultFreeStates {
		s.mustDeliver(w, event)
		s.mustDeliver(w, event)
		s.requireFaultFreeState(w, event, "%s was delivered twice", w.eventName(event))
	}
	for event := range s.faultFreeStates {
		s.mustDeliver(w, event)
		s.requireFaultFreeState(w, len(s.faultFreeStates)-1, "%s was redelivered after the last event", w.eventName(event))
	}
}

// maxWritesToInjectFaultsAt is how many of an event's database writes are tested with a fault, one per trial. Without a
// limit, the test would never end for an engine that keeps writing.
const maxWritesToInjectFaultsAt = 10

// killWorkerAfterEachWrite runs the workflow repeatedly. In trial n, the worker that handles an event is killed
// after its n-th write. The event is then redelivered to a new worker.
func (s *faultScenario) killWorkerAfterEachWrite() {
	// Cleanups run in reverse order, so this wait begins after the workers' clients are disconnected.
	s.t.Cleanup(s.killedWorkers.Wait)
	more := true
	for n := 1; more && n <= maxWritesToInjectFaultsAt; n++ {
		s.useNewDatabase()
		more = false
		for event := range s.faultFreeStates {
			died := s.tryKillWorkerAfterNthWrite(n, event)
			more = more || died
			next := s.newWorker()
			s.mustDeliver(next, event)
			s.requireFaultFreeState(next, event, "a worker was killed after write %d of %s, and the event was redelivered", n, next.eventName(event))
		}
	}
}

// tryKillWorkerAfterNthWrite delivers an event to a new worker. After the worker's n-th write, it kills the worker by
// closing its connections and cancelling its context. It returns false if the worker made fewer writes.
func (s *faultScenario) tryKillWorkerAfterNthWrite(n, event int) bool {
	w := s.newWorker()
	ctx, cancel := context.WithCancel(s.t.Context())
	died := make(chan struct{})
	returned := make(chan struct{})
	w.faultProxy.dropReplies(func(i int) bool {
		if i == n {
			w.faultProxy.disconnectAll()
			cancel()
			close(died)
		}
		return i >= n
	})
	s.killedWorkers.Go(func() {
		defer close(returned)
		defer cancel()
		_ = w.deliverOnce(ctx, event) // a killed worker cannot report an error
	})
	select {
	case <-returned:
	case <-died: // do not wait for the killed worker to return: it may keep retrying to learn the outcome of its write
	}
	w.faultProxy.disconnectAll() // block any later write by this worker
	return isClosed(died)
}

// dropReplyToEachWrite runs the workflow repeatedly. In trial n, the server's reply to the n-th write of each
// event is dropped. If the engine returns an error, the event is redelivered.
func (s *faultScenario) dropReplyToEachWrite() {
	more := true
	for n := 1; more && n <= maxWritesToInjectFaultsAt; n++ {
		s.useNewDatabase()
		w := s.newWorker()
		var lost atomic.Bool
		for event := range s.faultFreeStates {
			w.faultProxy.dropReplies(func(i int) bool {
				if i == n {
					lost.Store(true)
				}
				return i == n
			})
			s.mustDeliver(w, event)
			w.faultProxy.Clear()
			s.requireFaultFreeState(w, event, "the reply to write %d of %s was lost", n, w.eventName(event))
		}
		more = lost.Load()
	}
}

// deliverCancelledTimers checks that a timer has no effect if it fires just after an event cancelled it.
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
