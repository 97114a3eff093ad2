package mongostoretest

import (
	"context"
	"sync/atomic"
)

// deliverTwice delivers each event twice in a row, and then once more after the last event.
func (s *scenario) deliverTwice() {
	s.useNewDatabase()
	w := s.newWorker()
	for event := range s.baseline {
		s.deliver(w, event)
		s.deliver(w, event)
		s.requireBaseline(w, event, "%s was delivered twice", w.eventName(event))
	}
	for event := range s.baseline {
		s.deliver(w, event)
		s.requireBaseline(w, len(s.baseline)-1, "%s was redelivered after the last event", w.eventName(event))
	}
}

// maxFaultedWrites limits how many writes of one event get a fault, because an engine may keep writing
// indefinitely.
const maxFaultedWrites = 10

// killWorkers kills a worker after the n-th write of each event, for every n, and redelivers the event to a
// new worker.
func (s *scenario) killWorkers() {
	s.t.Cleanup(s.killed.Wait) // runs after the workers' clients are disconnected
	for n, more := 1, true; more && n <= maxFaultedWrites; n++ {
		s.useNewDatabase()
		more = false
		for event := range s.baseline {
			died := s.killAfterWrite(n, event)
			more = more || died
			next := s.newWorker()
			s.deliver(next, event)
			s.requireBaseline(next, event, "a worker was killed after write %d of %s, and the event was redelivered", n, next.eventName(event))
		}
	}
}

// killAfterWrite delivers an event to a new worker, and after its n-th write closes its connection and
// cancels its context. It reports whether that write happened.
func (s *scenario) killAfterWrite(n, event int) bool {
	w := s.newWorker()
	ctx, cancel := context.WithCancel(s.t.Context())
	died, returned := make(chan struct{}), make(chan struct{})
	w.weather.dropReplies(func(i int) bool {
		if i == n {
			w.weather.disconnectAll()
			cancel()
			close(died)
		}
		return i >= n
	})
	s.killed.Go(func() {
		defer close(returned)
		defer cancel()
		_ = w.deliverOnce(ctx, event) // a killed worker cannot report an error
	})
	select {
	case <-returned:
	case <-died: // do not wait for the engine, which may keep trying to resolve the write
	}
	w.weather.disconnectAll() // block any later write by this worker
	select {
	case <-died:
		return true
	default:
		return false
	}
}

// loseReplies drops the reply to the n-th write of each event, for every n. The event is redelivered if the
// engine returns an error.
func (s *scenario) loseReplies() {
	for n, more := 1, true; more && n <= maxFaultedWrites; n++ {
		s.useNewDatabase()
		w := s.newWorker()
		var lost atomic.Bool
		for event := range s.baseline {
			w.weather.dropReplies(func(i int) bool {
				if i == n {
					lost.Store(true)
				}
				return i == n
			})
			s.deliver(w, event)
			w.weather.Clear()
			s.requireBaseline(w, event, "the reply to write %d of %s was lost", n, w.eventName(event))
		}
		more = lost.Load()
	}
}
