package mongostoretest

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/outbox"
)

// App is one process of the application that [CrashAfterEachWrite] tests.
type App struct {
	// Relays are the relays, buses and flow engines of the process. Do not call their Run methods.
	Relays []Relay
	// Steps are the calls from the outside world, in order, such as a start and a signal. They must be idempotent, because a call that a crash
	// interrupts is repeated in the new process. A Start with flow.StartOptions.Rerun is not idempotent. An error fails the test. The relays
	// do not run during a call, so the call must not wait for them.
	Steps []func(ctx context.Context) error
	// Between is the simulated time between two steps. The default is 1 minute.
	Between time.Duration
	// RunFor is the simulated time after the last step. By default the relays run until nothing is pending, which
	// never happens with a schedule or a timer that re-arms itself.
	RunFor time.Duration
	// Outcome returns everything that a crash must not change. It is required, and its result must be encodable as JSON. Leave out times,
	// versions and idempotency keys, which differ between trials. To check that Outcome can detect lost work, the test also calls it once on
	// the empty database, where it must return an error or a different result.
	Outcome func(ctx context.Context) (any, error)
}

const defaultTimeBetweenSteps = time.Minute

// CrashAfterEachWrite checks that an application reaches the same outcome wherever its process crashes. It runs the application without a
// crash, and then in two trials per database write, which crash just before and just after that write. Each trial has an emptied database,
// and a new process finishes the work after the crash. The test stops at the first App.Outcome that differs, and prints the write and the
// differences.
//
// app is called once per process. It must pass client, database and clock to its stores, and report failures to the t that it receives.
// Its own writes, such as those of Setup, must be idempotent. Declare a fake service outside app, so that it survives the crash, and reset
// it with t.Cleanup, which runs at the end of the trial:
//
//	var bank fakeBank // applies each idempotency key once
//	mongostoretest.CrashAfterEachWrite(t, func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
//		t.Cleanup(bank.Reset)
//		shop := newShop(t, client, mongostore.Config{Database: db, Clock: clock}, &bank)
//		return mongostoretest.App{
//			Relays:  []mongostoretest.Relay{shop.Engine},
//			Steps:   []func(context.Context) error{shop.PlaceOrder, shop.Approve},
//			Outcome: func(context.Context) (any, error) { return bank.Balance(), nil },
//		}
//	})
//
// Do not hold a lock of the fake during a database call, because a crashed process stays blocked in that call until the trial ends. See
// docs/testing.md#crashing-at-each-write.
func CrashAfterEachWrite(tb testing.TB, app func(t testing.TB, client *mongo.Client, database string, clock *Clock) App) {
	tb.Helper()
	client, name := Database(tb)
	c := &crashTest{tb: tb, newApp: app, db: client.Database(name)}
	want := c.runTrial(crashPoint{})
	again := c.runTrial(crashPoint{})
	switch {
	case want.writes == 0:
		tb.Fatalf("mongostoretest: CrashAfterEachWrite: no write to crash at: App.Steps and App.Relays must write through the given client")
	case c.isOutcomeOfEmptyDatabase(want.outcome):
		tb.Fatalf("mongostoretest: CrashAfterEachWrite: cannot detect lost work: App.Outcome returns the same value before the first step: %s", want.text)
	case !again.equals(want.outcome):
		tb.Fatalf("mongostoretest: CrashAfterEachWrite: the outcome differs between two runs without a crash:\n%s\n%s", again.diff(want.outcome), unstableOutcomeAdvice)
	}
	for write := 1; write <= max(want.writes, again.writes); write++ { // trials can batch their writes differently
		for _, isAfter := range []bool{false, true} {
			if got := c.runTrial(crashPoint{write, isAfter}); !got.equals(want.outcome) {
				tb.Fatalf("mongostoretest: %s; the outcome differs from the run without a crash:\n%s", got.history, got.diff(want.outcome))
			}
		}
	}
}

const unstableOutcomeAdvice = "Reset fakes with t.Cleanup in the app function, and leave random values and real times out of App.Outcome."

// outcome is a result of App.Outcome. It also keeps the result as JSON, because value may share memory with a fake
// service, and then changes when the fake is reset.
type outcome struct {
	value any
	text  json.RawMessage
}

func (o outcome) equals(other outcome) bool {
	return string(o.text) == string(other.text) && reflect.DeepEqual(o.value, other.value)
}

func (o outcome) diff(want outcome) string {
	if string(o.text) == string(want.text) {
		return formatDiff(o.value, want.value)
	}
	return formatDiff(o.text, want.text)
}

// crashTest runs an application repeatedly on one database.
type crashTest struct {
	tb     testing.TB
	newApp func(t testing.TB, client *mongo.Client, database string, clock *Clock) App
	db     *mongo.Database
}

type trialResult struct {
	outcome
	writes  int    // number of writes that the first process made
	history string // where the process crashed, for a failure message
}

// progress records how many of App.Steps a trial has completed, so that the process which replaces a crashed one continues with the next.
type progress struct {
	steps    int       // the number of steps that have returned
	lastStep time.Time // when the latest step returned, or else when the trial began
}

// runTrial runs the application to its end, with a crash at the given point. It leaves the database empty.
func (c *crashTest) runTrial(at crashPoint) trialResult {
	c.tb.Helper()
	clock := new(Clock)
	first := newProcess(c.tb, c.db.Client(), at)
	last := first
	history := "the process did not crash"
	defer func() { c.cleanUp(first, last) }()
	crashed := first.execute(func() {
		app := c.buildApp(first, clock)
		first.gate.startCounting()
		first.runApp(app, clock, progress{lastStep: clock.Now()})
	})
	if crashed {
		last = newProcess(c.tb, c.db.Client(), crashPoint{})
		history = first.gate.describeCrash()
		sharedTestStateOf(c.db.Name()).replaceHandlerLock()
		last.execute(func() {
			failIf(last, "cannot end the writes of the crashed process", first.gate.endWrites())
			app := c.buildApp(last, clock)
			at := first.lastProgress()
			at.lastStep = at.lastStep.Add(timeUntilLeasesExpire(last, clock, app.Relays))
			last.runApp(app, clock, at)
		})
	}
	if last.outcome == nil || first.hasFailed.Load() || last.hasFailed.Load() {
		c.tb.Fatalf("mongostoretest: the failure occurred in a run in which %s", history)
	}
	return trialResult{*last.outcome, first.gate.writeCount(), history}
}

func (c *crashTest) buildApp(p *process, clock *Clock) App {
	app := c.newApp(p, p.connect(), c.db.Name(), clock)
	if problem := app.problem(); problem != "" {
		p.Fatalf("mongostoretest: CrashAfterEachWrite: %s", problem)
	}
	return app
}

func (app App) problem() string {
	switch {
	case app.Outcome == nil:
		return "App.Outcome must not be nil"
	case app.Between < 0:
		return "App.Between must not be negative"
	case app.RunFor < 0:
		return "App.RunFor must not be negative"
	case slices.Contains(app.Relays, nil):
		return "App.Relays must not contain nil"
	case slices.ContainsFunc(app.Steps, func(step func(context.Context) error) bool { return step == nil }):
		return "App.Steps must not contain nil"
	}
	return ""
}

// runApp calls the remaining steps, runs the relays after each, and reads the outcome.
func (p *process) runApp(app App, clock *Clock, at progress) {
	for p.setProgress(at); at.steps < len(app.Steps); p.setProgress(at) {
		if at.steps > 0 {
			clock.runUntil(p, at.lastStep.Add(cmp.Or(app.Between, defaultTimeBetweenSteps)), app.Relays)
		}
		failIf(p, fmt.Sprintf("App.Steps[%d] failed", at.steps), p.callWithTimeout(app.Steps[at.steps]))
		at = progress{at.steps + 1, clock.Now()}
	}
	if app.RunFor > 0 {
		clock.runUntil(p, at.lastStep.Add(app.RunFor), app.Relays)
	} else {
		clock.RunUntilIdle(p, app.Relays...)
	}
	p.gate.stopCounting()
	p.readOutcome(app)
}

func (p *process) readOutcome(app App) {
	var o outcome
	err := p.callWithTimeout(func(ctx context.Context) (err error) {
		if o.value, err = app.Outcome(ctx); err == nil {
			o.text, err = json.Marshal(o.value)
		}
		return err
	})
	failIf(p, "App.Outcome failed", err)
	p.outcome = &o
}

func (c *crashTest) isOutcomeOfEmptyDatabase(o outcome) bool {
	p := newProcess(c.tb, c.db.Client(), crashPoint{})
	defer c.cleanUp(p)
	p.ignoresFailures.Store(true)
	p.execute(func() { p.readOutcome(c.buildApp(p, new(Clock))) })
	return p.outcome != nil && p.outcome.equals(o)
}

// timeUntilLeasesExpire returns the simulated time until the last lease of a crashed process expires. Until then, the new process cannot
// take over all the interrupted work.
func timeUntilLeasesExpire(tb testing.TB, clock *Clock, relays []Relay) (longest time.Duration) {
	const failure = "cannot read the leases"
	queues, err := limitedQueuesOf(tb.Context(), relays)
	failIf(tb, failure, err)
	for _, store := range adminStoresOf(relays, queues) {
		switch store := store.(type) {
		case *admin.Executions:
			pending, err := store.Pending(tb.Context())
			failIf(tb, failure, err)
			for _, execution := range pending {
				longest = max(longest, mustInspect(tb, store.Store, execution.ID).LeasedUntil.Sub(clock.Now()))
			}
		case *admin.Deliveries:
			page, err := store.List(tb.Context(), outbox.ListOptions{Status: "processing"})
			failIf(tb, failure, err)
			for _, delivery := range page.Items {
				longest = max(longest, delivery.Until.Sub(clock.Now()))
			}
		}
	}
	return longest
}

// cleanUp ends a trial. It empties the collections but keeps them, because creating their indexes takes longer than a trial.
func (c *crashTest) cleanUp(processes ...*process) {
	c.tb.Helper()
	for _, p := range processes {
		p.stop()
	}
	for _, p := range processes {
		p.runCleanups()
	}
	sharedTestStateOf(c.db.Name()).deliveredEvents.Clear()
	failIf(c.tb, "cannot empty the database", deleteAllDocuments(c.tb.Context(), c.db))
}

func deleteAllDocuments(ctx context.Context, db *mongo.Database) error {
	names, err := db.ListCollectionNames(ctx, bson.D{{Key: "type", Value: "collection"}, {Key: "options.capped", Value: bson.D{{Key: "$ne", Value: true}}}})
	errs := make([]error, len(names))
	wait.RunConcurrently(len(names), func(i int) {
		if !strings.HasPrefix(names[i], "system.") {
			_, errs[i] = db.Collection(names[i]).DeleteMany(ctx, bson.D{})
		}
	})
	return errors.Join(append(errs, err)...)
}

func failIf(tb testing.TB, message string, err error) {
	tb.Helper()
	if err != nil {
		tb.Fatalf("mongostoretest: %s: %v", message, err)
	}
}
