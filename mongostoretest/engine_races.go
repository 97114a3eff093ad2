package mongostoretest

import (
	"errors"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// raceDuplicates delivers each event to two workers concurrently.
func (s *scenario) raceDuplicates() {
	s.useNewDatabase()
	for event := range s.baseline {
		one, two := s.newWorker(), s.newWorker()
		s.race(one, event, two, event)
		s.requireBaseline(one, event, "two workers received %s concurrently", one.eventName(event))
	}
}

// raceAdjacentSignals delivers each pair of consecutive signals to two workers concurrently. The result must
// equal that of one of the two serial orders.
func (s *scenario) raceAdjacentSignals() {
	for event := 1; event+1 < len(s.baseline); event++ {
		one, two := s.replayUpTo(event)
		s.race(one, event, two, event+1)
		got := s.readState(one)
		if reflect.DeepEqual(got, s.baseline[event+1]) || reflect.DeepEqual(got, s.swappedState(event)) {
			continue
		}
		s.t.Fatalf("two workers received %s and %s concurrently; the state matches neither serial order:\n%s",
			one.eventName(event), one.eventName(event+1), formatDiff(got, s.baseline[event+1]))
	}
}

// replayUpTo delivers the events before event on a new database, and returns two workers for that database.
func (s *scenario) replayUpTo(event int) (one, two worker) {
	s.useNewDatabase()
	one, two = s.newWorker(), s.newWorker()
	for before := range event {
		s.deliver(one, before)
	}
	return one, two
}

// swappedState returns the workflow's state when event+1 is delivered before event, or the fault-free state
// if the engine rejects that order.
func (s *scenario) swappedState(event int) any {
	w, _ := s.replayUpTo(event)
	if w.deliverWithRetry(s.t.Context(), event+1) != nil {
		return s.baseline[event+1]
	}
	s.deliver(w, event)
	return s.readState(w)
}

// race delivers one event to each worker, and holds back their writes until both have finished reading.
func (s *scenario) race(one worker, first int, two worker, second int) {
	s.t.Helper()
	barrier := &writeBarrier{released: make(chan struct{}), remaining: 2}
	var wg sync.WaitGroup
	errs := make([]error, 2)
	for i, w := range []worker{one, two} {
		w.weather.proxy.OnRequest(barrier.hook())
		wg.Go(func() { errs[i] = w.deliverWithRetry(s.t.Context(), []int{first, second}[i]) })
	}
	wg.Wait()
	one.weather.proxy.OnRequest(nil)
	two.weather.proxy.OnRequest(nil)
	if err := errors.Join(errs...); err != nil {
		s.t.Fatalf("cannot deliver %s and %s concurrently: still failing after %v of retries: %v", one.eventName(first), two.eventName(second), redeliveryTimeout, err)
	}
}

// writeBarrier blocks the first write of each worker until all workers have sent one.
type writeBarrier struct {
	mu        sync.Mutex
	remaining int
	released  chan struct{} // closed when all workers have arrived
}

// barrierTimeout limits the wait for a worker that never writes.
const barrierTimeout = 200 * time.Millisecond

// hook returns the proxy hook for one worker.
func (b *writeBarrier) hook() proxy.Hook {
	var arrived atomic.Bool
	return func(message *proxy.Message) proxy.Action {
		if !isWrite(message.Command) || arrived.Swap(true) {
			return proxy.Pass
		}
		b.arrive()
		select {
		case <-b.released:
		case <-time.After(barrierTimeout):
		}
		return proxy.Pass
	}
}

func (b *writeBarrier) arrive() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.remaining--
	if b.remaining == 0 {
		close(b.released)
	}
}
