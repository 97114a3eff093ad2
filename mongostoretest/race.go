package mongostoretest

import (
	"errors"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// raceCopies has two workers get each event at the same moment.
func (d *day) raceCopies() {
	d.begin()
	for event := range d.good {
		one, two := d.worker(), d.worker()
		d.race(one, event, two, event)
		d.compare(one, event, "Two workers got %s at the same moment", one.name(event))
	}
}

// raceNeighbours has two workers get a signal and the next one at the same
// moment. The workflow must be as if one had come after the other.
func (d *day) raceNeighbours() {
	for event := 1; event+1 < len(d.good); event++ {
		one, two := d.upTo(event)
		d.race(one, event, two, event+1)
		got := d.read(one)
		if reflect.DeepEqual(got, d.good[event+1]) || reflect.DeepEqual(got, d.swapped(event)) {
			continue
		}
		d.t.Fatalf("Two workers got %s and %s at the same moment. That must be as if one had come after the other, but the workflow has\n%s",
			one.name(event), one.name(event+1), notAs(got, d.good[event+1]))
	}
}

// upTo begins a day with the events before event and two workers.
func (d *day) upTo(event int) (one, two worker) {
	d.begin()
	one, two = d.worker(), d.worker()
	for before := range event {
		d.deliver(one, before)
	}
	return one, two
}

// swapped returns what the workflow reads when the one after event comes before
// it; where the engine refuses that, what it reads on a good day.
func (d *day) swapped(event int) any {
	w, _ := d.upTo(event)
	if w.deliver(d.t.Context(), event+1) != nil {
		return d.good[event+1]
	}
	d.deliver(w, event)
	return d.read(w)
}

// race delivers an event to each worker, both of which have read what they want
// to know before one of them writes.
func (d *day) race(one worker, first int, two worker, second int) {
	d.t.Helper()
	met := &meeting{all: make(chan struct{}), missing: 2}
	var wg sync.WaitGroup
	errs := make([]error, 2)
	for i, w := range []worker{one, two} {
		w.weather.proxy.OnRequest(met.hook())
		wg.Go(func() { errs[i] = w.deliver(d.t.Context(), []int{first, second}[i]) })
	}
	wg.Wait()
	one.weather.proxy.OnRequest(nil)
	two.weather.proxy.OnRequest(nil)
	if err := errors.Join(errs...); err != nil {
		d.t.Fatalf("Two workers got %s and %s at the same moment, again and again for %v, and one always fails: %v", one.name(first), two.name(second), refusedFor, err)
	}
}

// meeting holds the first write of each worker until the others are there too.
type meeting struct {
	mu      sync.Mutex
	missing int
	all     chan struct{} // closed when nobody is missing
}

// meetingTime bounds the wait for a worker that has nothing to write.
const meetingTime = 200 * time.Millisecond

// hook is for one worker.
func (m *meeting) hook() proxy.Hook {
	var came atomic.Bool
	return func(message *proxy.Message) proxy.Action {
		if !isWrite(message.Command) || came.Swap(true) {
			return proxy.Pass
		}
		m.come()
		select {
		case <-m.all:
		case <-time.After(meetingTime):
		}
		return proxy.Pass
	}
}

func (m *meeting) come() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.missing--
	if m.missing == 0 {
		close(m.all)
	}
}
