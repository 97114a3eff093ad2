package mongostoretest

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// Engine adapts one workflow of the engine under test for [TestEngine]. If Start or Signal returns an error,
// the event is redelivered.
type Engine struct {
	// Start starts the workflow.
	Start func(ctx context.Context) error
	// Signals names the events that the workflow receives after Start, in order.
	Signals []string
	// Signal delivers the named signal. All calls with the same name are deliveries of the same event.
	Signal func(ctx context.Context, name string) error
	// Read returns the workflow's state and its pending entries: everything that must be the same with and
	// without faults. Leave out timestamps. [State] implements Read for a workflow that is a single
	// execution.
	Read func(ctx context.Context) (any, error)
	// Timer is the timer handler, and Store is the store that holds the timers. Timer is called with each
	// timer that an event cancels, as if a worker had claimed it just before, and must not change the
	// workflow. Both are optional, but Timer requires Store.
	Timer func(ctx context.Context, t mongostore.Timer) error
	Store *mongostore.Store
}

// TestEngine checks that a workflow tolerates faults. It starts and signals the workflow once without faults,
// and then again in a subtest per fault: duplicate events, workers killed after each write, lost replies,
// concurrent deliveries, and timers cancelled during their delivery. After each event, Engine.Read must
// return the same value as in the fault-free run. TestEngine does not call a relay's other handlers; test
// those with [Twice].
//
// The engine function is called once per worker, with that worker's client. Each run of the workflow has a
// new database.
//
//	func TestOrdersTolerateFaults(t *testing.T) {
//		mongostoretest.TestEngine(t, func(t testing.TB, client *mongo.Client, db string) mongostoretest.Engine {
//			orders := newOrders(t, client, db)
//			return mongostoretest.Engine{
//				Start:   func(ctx context.Context) error { return orders.Open(ctx, "order-1") },
//				Signals: []string{"paid", "shipped"},
//				Signal:  func(ctx context.Context, name string) error { return orders.Deliver(ctx, "order-1", name) },
//				Read:    func(ctx context.Context) (any, error) { return mongostoretest.State(ctx, orders.Store, "order-1") },
//			}
//		})
//	}
func TestEngine(t *testing.T, engine func(t testing.TB, client *mongo.Client, database string) Engine) {
	t.Helper()
	baseline := recordBaseline(t, engine)
	run := func(name string, injectFaults func(*scenario)) {
		t.Run(name, func(t *testing.T) { injectFaults(&scenario{t: t, newEngine: engine, baseline: baseline}) })
	}
	run("DeliveredTwice", (*scenario).deliverTwice)
	run("KilledWorkers", (*scenario).killWorkers)
	run("LostReplies", (*scenario).loseReplies)
	run("SameAtOnce", (*scenario).raceDuplicates)
	run("OthersAtOnce", (*scenario).raceAdjacentSignals)
	run("CancelledTimers", (*scenario).cancelTimers)
}

// redeliveryTimeout is how long a failing event is redelivered. The lease of a killed worker must expire
// within this time.
const redeliveryTimeout = 15 * time.Second

// scenario runs a workflow with one kind of fault. Event 0 is the start, and the other events are the
// signals.
type scenario struct {
	t         *testing.T
	newEngine func(t testing.TB, client *mongo.Client, database string) Engine
	baseline  []any // the result of Engine.Read after each event of the fault-free run
	db        string
	killed    sync.WaitGroup // killed workers whose calls have not returned yet
}

// recordBaseline runs the workflow without faults and returns its state after each event.
func recordBaseline(t *testing.T, engine func(testing.TB, *mongo.Client, string) Engine) []any {
	t.Helper()
	s := &scenario{t: t, newEngine: engine}
	s.useNewDatabase()
	w := s.newWorker()
	changed := len(w.Signals) == 0
	for event := range len(w.Signals) + 1 {
		s.deliver(w, event)
		s.baseline = append(s.baseline, s.readState(w))
		changed = changed || event > 0 && !reflect.DeepEqual(s.baseline[event], s.baseline[event-1])
	}
	if !changed {
		t.Fatalf("mongostoretest: TestEngine: cannot detect lost or duplicated signals: Engine.Read returns the same value after every event: %s", marshalJSON(s.baseline[0]))
	}
	return s.baseline
}

func (s *scenario) useNewDatabase() {
	s.t.Helper()
	_, s.db = Database(s.t)
}

// worker is an engine with its own fault-injecting connection.
type worker struct {
	Engine
	weather *Weather
}

func (s *scenario) newWorker() worker {
	s.t.Helper()
	weather := BadWeather(s.t)
	return worker{s.newEngine(s.t, weather.Client(), s.db), weather}
}

func (w worker) eventName(event int) string {
	if event == 0 {
		return "the start event"
	}
	return w.Signals[event-1]
}

func (w worker) deliverOnce(ctx context.Context, event int) error {
	if event == 0 {
		return w.Start(ctx)
	}
	return w.Signal(ctx, w.Signals[event-1])
}

// deliver retries an event until the engine accepts it, and fails the test after redeliveryTimeout.
func (s *scenario) deliver(w worker, event int) {
	s.t.Helper()
	if err := w.deliverWithRetry(s.t.Context(), event); err != nil {
		s.t.Fatalf("cannot deliver %s: still failing after %v of retries: %v", w.eventName(event), redeliveryTimeout, err)
	}
}

func (w worker) deliverWithRetry(ctx context.Context, event int) error {
	ctx, cancel := context.WithTimeout(ctx, redeliveryTimeout)
	defer cancel()
	var last error
	for pause := time.Millisecond; ; pause = min(2*pause, 500*time.Millisecond) {
		err := w.deliverOnce(ctx, event)
		if err == nil {
			return nil
		}
		if last == nil || !errors.Is(err, context.DeadlineExceeded) {
			last = err
		}
		select {
		case <-ctx.Done():
			return last
		case <-time.After(pause):
		}
	}
}

func (s *scenario) readState(w worker) any {
	s.t.Helper()
	state, err := w.Read(s.t.Context())
	if err != nil {
		s.t.Fatalf("Engine.Read failed: %v", err)
	}
	return state
}

// requireBaseline fails the test unless the workflow's state equals the fault-free state after event. The
// format and args describe the fault.
func (s *scenario) requireBaseline(w worker, event int, format string, args ...any) {
	s.t.Helper()
	if got := s.readState(w); !reflect.DeepEqual(got, s.baseline[event]) {
		s.t.Fatalf("%s; the state differs from the fault-free run:\n%s", fmt.Sprintf(format, args...), formatDiff(got, s.baseline[event]))
	}
}
