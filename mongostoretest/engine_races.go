package mongostoretest

import (
	"errors"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/testenv/proxy"
)

func (s *faultScenario) deliverDuplicateEventsConcurrently() {
	s.useNewDatabase()
	for event := range s.faultFreeStates {
		one := s.newWorker()
		two := s.newWorker()
		s.deliverConcurrently(one, event, two, event)
		s.requireFaultFreeState(one, event, "two workers received %s concurrently", one.eventName(event))
	}
}

// deliverConsecutiveSignalsConcurrently delivers each pair of consecutive signals to two workers concurrently. The result must
// be the same as if the two signals had been delivered one after the other, in either order.
func (s *faultScenario) deliverConsecutiveSignalsConcurrently() {
	for event := 1; event+1 < len(s.faultFreeStates); event++ {
		one, two := s.replayEventsBefore(event)
		s.deliverConcurrently(one, event, two, event+1)
		got := s.readState(one)
		if reflect.DeepEqual(got, s.faultFreeStates[event+1]) || reflect.DeepEqual(got, s.stateAfterSwappingEventWithNext(event)) {
			continue
		}
		s.t.Fatalf("two workers received %s and %s concurrently; the state matches neither serial order:\n%s",
			one.eventName(event), one.eventName(event+1), formatDiff(got, s.faultFreeStates[event+1]))
	}
}

// replayEventsBefore switches to a new database and delivers all events that precede the given event. It
// returns two workers that use the new database.
func (s *faultScenario) replayEventsBefore(event int) (workerA, workerB engineWorker) {
	s.useNewDatabase()
	workerA = s.newWorker()
	workerB = s.newWorker()
	for before := range event {
		s.mustDeliver(workerA, before)
	}
	return workerA, workerB
}

// stateAfterSwappingEventWithNext returns the workflow's state after the given event and the next one are delivered in
// reverse order. If the engine rejects that order, it returns the state after the normal order.
func (s *faultScenario) stateAfterSwappingEventWithNext(event int) any {
	w, _ := s.replayEventsBefore(event)
	if w.deliverWithRetry(s.t.Context(), event+1) != nil {
		return s.faultFreeStates[event+1]
	}
	s.mustDeliver(w, event)
	return s.readState(w)
}

// deliverConcurrently delivers eventA to workerA and eventB to workerB at the same time. Each worker's first
// write is held until the other worker is also about to write, so both act on the same old state.
func (s *faultScenario) deliverConcurrently(workerA engineWorker, eventA int, workerB engineWorker, eventB int) {
	s.t.Helper()
	barrier := &writeBarrier{released: make(chan struct{}), awaitedWorkerCount: 2}
	var wg sync.WaitGroup
	errs := make([]error, 2)
	for i, w := range []engineWorker{workerA, workerB} {
		w.faultProxy.proxy.OnRequest(barrier.newHookBlockingFirstWrite())
		wg.Go(func() { errs[i] = w.deliverWithRetry(s.t.Context(), []int{eventA, eventB}[i]) })
	}
	wg.Wait()
	workerA.faultProxy.proxy.OnRequest(nil)
	workerB.faultProxy.proxy.OnRequest(nil)
	if err := errors.Join(errs...); err != nil {
		s.t.Fatalf("cannot deliver %s and %s concurrently: still failing after %v of retries: %v", workerA.eventName(eventA), workerB.eventName(eventB), redeliveryTimeout, err)
	}
}

// writeBarrier holds back the first write of each worker until every worker has sent its first write.
type writeBarrier struct {
	mu                 sync.Mutex
	awaitedWorkerCount int
	released           chan struct{} // closed when all workers have arrived
}

// writeBarrierTimeout is how long a worker's first write waits for the other worker. It is short, because the other worker may never
// arrive: it may be blocked on a lock that the waiting worker holds.
var writeBarrierTimeout = 200 * time.Millisecond

// newHookBlockingFirstWrite returns a proxy hook that blocks one worker's first write at the barrier.
func (b *writeBarrier) newHookBlockingFirstWrite() proxy.Hook {
	var arrived atomic.Bool
	return func(message *proxy.Message) proxy.Action {
		if !isWrite(message.Command) || onlySchedulesLimit(message) || arrived.Swap(true) {
			return proxy.Pass
		}
		b.recordWorkerArrival()
		select {
		case <-b.released:
		case <-time.After(writeBarrierTimeout):
		}
		return proxy.Pass
	}
}

func (b *writeBarrier) recordWorkerArrival() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.awaitedWorkerCount--
	if b.awaitedWorkerCount == 0 {
		close(b.released)
	}
}
