package mongostoretest

import (
	"errors"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// raceDuplicateEvents delivers each event to two workers concurrently.
func (s *faultScenario) raceDuplicateEvents() {
	s.useNewDatabase()
	for event := range s.faultFreeStates {
		one, two := s.newWorker(), s.newWorker()
		s.deliverConcurrently(one, event, two, event)
		s.requireFaultFreeState(one, event, "two workers received %s concurrently", one.eventName(event))
	}
}

// raceAdjacentSignals delivers each pair of consecutive signals to two workers concurrently. The result must
// be the same as if the two signals had been delivered one after the other, in either order.
func (s *faultScenario) raceAdjacentSignals() {
	for event := 1; event+1 < len(s.faultFreeStates); event++ {
		one, two := s.replayEventsBefore(event)
		s.deliverConcurrently(one, event, two, event+1)
		got := s.readState(one)
		if reflect.DeepEqual(got, s.faultFreeStates[event+1]) || reflect.DeepEqual(got, s.stateWithEventsSwapped(event)) {
			continue
		}
		s.t.Fatalf("two workers received %s and %s concurrently; the state matches neither serial order:\n%s",
			one.eventName(event), one.eventName(event+1), formatDiff(got, s.faultFreeStates[event+1]))
	}
}

// replayEventsBefore delivers the events before event on a new database, and returns two workers for it.
func (s *faultScenario) replayEventsBefore(event int) (one, two engineWorker) {
	s.useNewDatabase()
	one, two = s.newWorker(), s.newWorker()
	for before := range event {
		s.mustDeliver(one, before)
	}
	return one, two
}

// stateWithEventsSwapped returns the workflow's state when event+1 is delivered before event, or the
// fault-free state if the engine rejects that order.
func (s *faultScenario) stateWithEventsSwapped(event int) any {
	w, _ := s.replayEventsBefore(event)
	if w.deliverWithRetry(s.t.Context(), event+1) != nil {
		return s.faultFreeStates[event+1]
	}
	s.mustDeliver(w, event)
	return s.readState(w)
}

// deliverConcurrently delivers one event to each worker, and delays their writes until both have read.
func (s *faultScenario) deliverConcurrently(one engineWorker, first int, two engineWorker, second int) {
	s.t.Helper()
	barrier := &writeBarrier{released: make(chan struct{}), workersRemaining: 2}
	var wg sync.WaitGroup
	errs := make([]error, 2)
	for i, w := range []engineWorker{one, two} {
		w.faultProxy.proxy.OnRequest(barrier.newWorkerHook())
		wg.Go(func() { errs[i] = w.deliverWithRetry(s.t.Context(), []int{first, second}[i]) })
	}
	wg.Wait()
	one.faultProxy.proxy.OnRequest(nil)
	two.faultProxy.proxy.OnRequest(nil)
	if err := errors.Join(errs...); err != nil {
		s.t.Fatalf("cannot deliver %s and %s concurrently: still failing after %v of retries: %v", one.eventName(first), two.eventName(second), redeliveryTimeout, err)
	}
}

// writeBarrier blocks the first write of each worker until all workers have sent one.
type writeBarrier struct {
	mu               sync.Mutex
	workersRemaining int
	released         chan struct{} // closed when all workers have arrived
}

// writeBarrierTimeout limits the wait for a worker that never writes.
const writeBarrierTimeout = 200 * time.Millisecond

// newWorkerHook returns a proxy hook that blocks one worker's first write at the barrier.
func (b *writeBarrier) newWorkerHook() proxy.Hook {
	var arrived atomic.Bool
	return func(message *proxy.Message) proxy.Action {
		if !isWrite(message.Command) || arrived.Swap(true) {
			return proxy.Pass
		}
		b.arrive()
		select {
		case <-b.released:
		case <-time.After(writeBarrierTimeout):
		}
		return proxy.Pass
	}
}

func (b *writeBarrier) arrive() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.workersRemaining--
	if b.workersRemaining == 0 {
		close(b.released)
	}
}
