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
	"github.com/execstore/mongostore/internal/base/wait"
)

// Engine holds the functions through which [TestEngine] drives one workflow that you have built on a mongostore.Store. It is unrelated to
// flow.Engine. If Start or Signal returns an error, TestEngine calls it again, as a redelivery would. An event that still fails after 15 s
// fails the test, so any lease that your code takes must be shorter than that.
type Engine struct {
	// Start starts the workflow.
	Start func(ctx context.Context) error
	// Signals names the events that the workflow receives after Start, in order.
	Signals []string
	// Signal delivers the event with the given name from Signals. A repeated call with the same name is a
	// redelivery of that event, so the engine under test must not apply the event twice.
	Signal func(ctx context.Context, name string) error
	// Read returns the workflow's state and its undelivered events, spawns and timers: everything that must
	// be the same with and without faults. Leave out timestamps and versions. [State] implements Read for a workflow that
	// is a single execution.
	Read func(ctx context.Context) (any, error)
	// Timer is the timer handler, and Store is the store that holds the timers. Both are optional, but Timer
	// requires Store.
	//
	// TestEngine calls Timer with each timer that an event has cancelled. This simulates a worker that
	// claimed the timer just before the cancellation. Such a call must not change the workflow.
	Timer func(ctx context.Context, t mongostore.Timer) error
	Store *mongostore.Store
}

// TestEngine checks that the functions which update an execution tolerate faults. To test a workflow of package flow, use
// [CrashAfterEachWrite].
//
// TestEngine calls Engine.Start and Engine.Signal once without faults. It then repeats the calls in a subtest per fault: duplicate events,
// workers killed after each write, lost replies, concurrent deliveries, and timers cancelled during their delivery. After each event,
// Engine.Read must return the same value as it did without faults. Of a relay's handlers, TestEngine calls only Engine.Timer; test the
// others with [Twice].
//
// The engine function is called once per worker, with that worker's client. Each repetition has a new database. Workers must share no lock
// and make no slow calls, or the subtests for concurrent deliveries will not produce a race. See docs/store/testing.md.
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
	baseline := recordFaultFreeStates(t, engine)
	run := func(name string, injectFaults func(*faultScenario)) {
		t.Run(name, func(t *testing.T) { injectFaults(&faultScenario{t: t, newEngine: engine, faultFreeStates: baseline}) })
	}
	run("DeliveredTwice", (*faultScenario).deliverEachEventTwice)
	run("KilledWorkers", (*faultScenario).killWorkerAfterEachWrite)
	run("LostReplies", (*faultScenario).dropReplyToEachWrite)
	run("SameAtOnce", (*faultScenario).deliverDuplicateEventsConcurrently)
	run("OthersAtOnce", (*faultScenario).deliverConsecutiveSignalsConcurrently)
	run("CancelledTimers", (*faultScenario).deliverCancelledTimers)
}

// redeliveryTimeout is how long TestEngine retries an event that the engine rejects. It must be longer than
// the engine's leases, because a killed worker's lease blocks the event until it expires.
const redeliveryTimeout = 15 * time.Second

// faultScenario runs a workflow with one kind of fault, in one or more trials that each have a new database. Its methods
// identify an event by a number: 0 is the call of Engine.Start, 1 is the first of Engine.Signals, and so on.
type faultScenario struct {
	t               *testing.T
	newEngine       func(t testing.TB, client *mongo.Client, database string) Engine
	faultFreeStates []any // the result of Engine.Read after each event of the fault-free trial
	databaseName    string
	killedWorkers   sync.WaitGroup // killed workers whose calls have not returned yet
}

// recordFaultFreeStates runs the workflow without faults and returns its state after each event.
func recordFaultFreeStates(t *testing.T, engine func(testing.TB, *mongo.Client, string) Engine) []any {
	t.Helper()
	s := &faultScenario{t: t, newEngine: engine}
	s.useNewDatabase()
	w := s.newWorker()
	changed := len(w.Signals) == 0
	for event := range len(w.Signals) + 1 {
		s.mustDeliver(w, event)
		s.faultFreeStates = append(s.faultFreeStates, s.readState(w))
		changed = changed || event > 0 && !reflect.DeepEqual(s.faultFreeStates[event], s.faultFreeStates[event-1])
	}
	if !changed {
		t.Fatalf("mongostoretest: TestEngine: cannot detect lost or duplicated signals: Engine.Read returns the same value after every event: %s", jsonOrErrorText(s.faultFreeStates[0]))
	}
	return s.faultFreeStates
}

func (s *faultScenario) useNewDatabase() {
	s.t.Helper()
	_, s.databaseName = Database(s.t)
}

// engineWorker is an instance of the engine under test, with its own fault-injecting proxy.
type engineWorker struct {
	Engine
	faultProxy *Weather
}

func (s *faultScenario) newWorker() engineWorker {
	s.t.Helper()
	weather := BadWeather(s.t)
	return engineWorker{s.newEngine(s.t, weather.Client(), s.databaseName), weather}
}

func (w engineWorker) eventName(event int) string {
	if event == 0 {
		return "the start event"
	}
	return w.Signals[event-1]
}

func (w engineWorker) deliverOnce(ctx context.Context, event int) error {
	if event == 0 {
		return w.Start(ctx)
	}
	return w.Signal(ctx, w.Signals[event-1])
}

// mustDeliver retries an event until the engine accepts it, and fails the test after redeliveryTimeout.
func (s *faultScenario) mustDeliver(w engineWorker, event int) {
	s.t.Helper()
	if err := w.deliverWithRetry(s.t.Context(), event); err != nil {
		s.t.Fatalf("cannot deliver %s: still failing after %v of retries: %v", w.eventName(event), redeliveryTimeout, err)
	}
}

func (w engineWorker) deliverWithRetry(ctx context.Context, event int) error {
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
		if !wait.For(ctx, pause) {
			return last
		}
	}
}

func (s *faultScenario) readState(w engineWorker) any {
	s.t.Helper()
	state, err := w.Read(s.t.Context())
	if err != nil {
		s.t.Fatalf("Engine.Read failed: %v", err)
	}
	return state
}

// requireFaultFreeState fails the test unless the workflow is in the state that the fault-free trial reached after the
// same event. The format string describes the injected fault for the failure message.
func (s *faultScenario) requireFaultFreeState(w engineWorker, event int, format string, args ...any) {
	s.t.Helper()
	if got := s.readState(w); !reflect.DeepEqual(got, s.faultFreeStates[event]) {
		s.t.Fatalf("%s; the state differs from the fault-free run:\n%s", fmt.Sprintf(format, args...), formatDiff(got, s.faultFreeStates[event]))
	}
}
