package mongostoretest

import (
	"context"
	"sync/atomic"
)

// deliverEachEventTwice delivers each event twice in a row, and then once more after the last event.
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

// maxFaultedWrites is the number of writes per event at which a fault is injected, one per run. Without a
// limit, an engine that keeps writing would never finish the test.
const maxFaultedWrites = 10

// killWorkerAfterEachWrite kills a worker after the n-th write of each event, for every n, and redelivers the
// event to a new worker.
func (s *faultScenario) killWorkerAfterEachWrite() {
	s.t.Cleanup(s.killedWorkers.Wait) // runs after the workers' clients are disconnected
	for n, more := 1, true; more && n <= maxFaultedWrites; n++ {
		s.useNewDatabase()
		more = false
		for event := range s.faultFreeStates {
			died := s.killAfterWrite(n, event)
			more = more || died
			next := s.newWorker()
			s.mustDeliver(next, event)
			s.requireFaultFreeState(next, event, "a worker was killed after write %d of %s, and the event was redelivered", n, next.eventName(event))
		}
	}
}

// killAfterWrite delivers an event to a new worker, and simulates a crash after its n-th write by closing its
// connections and cancelling its context. It returns false if the worker made fewer than n writes.
func (s *faultScenario) killAfterWrite(n, event int) bool {
	w := s.newWorker()
	ctx, cancel := context.WithCancel(s.t.Context())
	died, returned := make(chan struct{}), make(chan struct{})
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
	case <-died: // do not wait for the engine, which may keep trying to learn whether the write was applied
	}
	w.faultProxy.disconnectAll() // block any later write by this worker
	select {
	case <-died:
		return true
	default:
		return false
	}
}

// dropReplyToEachWrite drops the reply to the n-th write of each event, for every n. The event is redelivered
// if the engine returns an error.
func (s *faultScenario) dropReplyToEachWrite() {
	for n, more := 1, true; more && n <= maxFaultedWrites; n++ {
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
