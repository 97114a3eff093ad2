package docs_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// The program reads the system clock. So the tests stage old work with a fake clock in the past.
func testAlertRecipe(t *testing.T, r *recipe) {
	for name, test := range map[string]func(*testing.T, *recipe){
		"Healthy": testAlertAcceptsRecentTrouble, "Problems": testAlertReportsProblems, "LongRunning": testAlertReportsLongRunning,
		"Unreadable": testAlertReportsUnreadable, "Outage": testAlertAgreesWithStats, "OldFailures": testAlertSeesPastOldFailures,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, r)
		})
	}
}

func testAlertAcceptsRecentTrouble(t *testing.T, r *recipe) {
	clock := mongostoretest.NewClock(time.Now().Add(-2 * time.Hour))
	db := r.newDatabase(t, r.authServer, clock)
	s := newAlertStage(db)
	s.startRuns("failed", "waiting") // neither is a problem after two hours
	clock.Advance(2 * time.Hour)
	s.stageFailingAndPausedWork()
	s.stageDueWork("due")
	require.NoError(t, db.engine.Signal(t.Context(), "waiting", "shipped", "parcel-7", "")) // makes it RUNNING, with its old wait
	db.useDocumentedRole()
	require.Equal(t, "ok\n", db.start().requireExit(0))
}

func testAlertReportsProblems(t *testing.T, r *recipe) {
	clock := mongostoretest.NewClock(time.Now().Add(-2 * time.Hour))
	db := r.newDatabase(t, r.authServer, clock)
	s := newAlertStage(db)
	s.stageBlockedRun()
	s.stageFailingAndPausedWork()
	clock.Advance(90 * time.Minute)
	s.startRuns("failed")
	s.stageDeadLetters()
	s.stageDueWork("due")
	require.NoError(t, db.engine.Resume(t.Context(), "attempting")) // makes it RUNNING, as during an attempt
	db.useDocumentedRole()
	requireAlerts(db,
		`store: work is overdue by AGE`,
		`store: dead letters: 1`,
		`store: outbox:failing:1 has been failing for AGE, attempt 1: "refused"`,
		`store: paused has been paused for AGE`,
		`outbox: work is overdue by AGE`,
		`outbox: dead letters: 1`,
		`outbox: mailer:failing has been failing for AGE, attempt 1: "refused"`,
		`flow: work is overdue by AGE`,
		`flow: dead letters: 1`,
		`flow: paused has been paused for AGE`,
		`flow: failing runs: 3, of which blocked: 1`,
		`flow: blocked (blocked) has been failing for AGE, attempt 2: "workflow \"unknown\" is not registered in this engine"`,
		`flow: attempting (step charge) has been failing for AGE, attempt 1: "refused"`,
		`flow: retrying (step charge) has been failing for AGE, attempt 1: "refused"`,
		`flow: failed failed AGE ago: "declined"`,
	)
}

// The fake clock is in the future and all but stands still, so that no lease expires on a slow machine.
func testAlertReportsLongRunning(t *testing.T, r *recipe) {
	const leaseFor, stuckAfter = 4 * time.Second, time.Millisecond // a handler is reported after a quarter of leaseFor, in real time
	clock := mongostoretest.NewClock(time.Now().Add(time.Hour))
	db := r.newDatabase(t, r.authServer, clock)
	newAlertStage(db).stageDueWork("hanging")
	hang := func() error {
		clock.Advance(stuckAfter)
		<-t.Context().Done()
		return nil
	}
	relay, err := db.store.NewRelay(mongostore.Handlers{
		Outbox: func(context.Context, mongostore.OutboxEntry) error { return hang() },
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{LeaseFor: leaseFor, StuckAfter: stuckAfter})
	require.NoError(t, err)
	bus, err := outbox.NewBus(db.events, outbox.BusConfig{LeaseFor: leaseFor})
	require.NoError(t, err)
	mail := func(context.Context, outbox.Event[alertEvent]) error { return hang() }
	require.NoError(t, outbox.Subscribe(bus, "mailer", mail, outbox.SubscribeOptions{StuckAfter: stuckAfter}))
	e, err := flow.New(db.store, flow.Options{LeaseFor: leaseFor, StuckAfter: stuckAfter})
	require.NoError(t, err)
	flow.Register(e, "order", func(c *flow.Context, _ string) (string, error) {
		return "", flow.Do(c, "charge", func(context.Context) error { return hang() })
	})
	for _, run := range []func(context.Context) error{relay.Run, bus.Run, e.Run} {
		mongotest.RunInBackground(t, run)
	}
	require.Eventually(t, func() bool {
		executions, _ := db.store.Stats(t.Context())
		deliveries, _ := db.events.Stats(t.Context())
		runs, _ := e.Store().Stats(t.Context())
		return executions.LongRunning+deliveries.LongRunning+runs.LongRunning == 3
	}, mongotest.Timeout, 50*time.Millisecond)
	db.useDocumentedRole()
	requireAlerts(db, "store: long-running handlers: 1", "outbox: long-running handlers: 1", "flow: long-running handlers: 1")
}

func testAlertReportsUnreadable(t *testing.T, r *recipe) {
	db := r.newDatabase(t, r.authServer, nil)
	requireAlerts(db, "database: "+db.Name()+" has no collections that this user can see")

	require.NoError(t, db.CreateCollection(t.Context(), "orders"))
	db.uri = r.authServer.UserURI(t, db.Name(), []string{"orders"}, []string{"find"})
	out := db.start().requireExit(1)
	for _, api := range []string{"store", "outbox", "flow"} {
		require.Regexp(t, `(?m)^`+api+`: cannot read: .*Unauthorized`, out)
	}

	notMongoDB := httptest.NewServer(http.NotFoundHandler())
	defer notMongoDB.Close()
	db.uri = "mongodb://" + notMongoDB.Listener.Addr().String() + "/?serverSelectionTimeoutMS=50"
	require.Regexp(t, `^database: cannot read: `, db.start().requireExit(1))
}

// This test also shows that the program works on a standalone server, where there is no outbox.
func testAlertAgreesWithStats(t *testing.T, r *recipe) {
	const runs, listed = 12, 10
	clock := mongostoretest.NewClock(time.Now().Add(-6 * time.Minute))
	db := r.newDatabase(t, mongotest.Standalone(t), clock)
	step := flow.StepOptions{Backoff: func(int) time.Duration { return time.Minute }}
	e, err := flow.New(db.store, flow.Options{LeaseFor: time.Hour, Step: step})
	require.NoError(t, err)
	var hangs atomic.Bool
	attempting := make(chan struct{}, runs)
	answer := flow.Register(e, "answer", func(c *flow.Context, _ string) (string, error) {
		return "", flow.Do(c, "ask", func(context.Context) error {
			if hangs.Load() {
				attempting <- struct{}{}
				<-t.Context().Done()
			}
			return errStagedFailure
		})
	})
	answer.Schedule("daily", func(last time.Time) time.Time { return last.Add(24 * time.Hour) }, func(time.Time) string { return "" })
	want := []string{fmt.Sprintf("flow: failing runs: %d, of which blocked: 0", runs)}
	for i := range runs {
		id := fmt.Sprintf("run-%02d", i)
		_, err := answer.Start(t.Context(), id, "")
		require.NoError(t, err)
		want = append(want, "flow: "+id+` (step ask) has been failing for AGE, attempt 1: "refused"`)
	}
	_, err = e.Drain(t.Context())
	require.NoError(t, err)
	require.NoError(t, e.Cancel(t.Context(), "schedule daily"))
	_, err = e.Drain(t.Context())
	require.NoError(t, err)

	clock.Advance(6 * time.Minute)
	hangs.Store(true)
	mongotest.RunInBackground(t, e.Run)
	for range runs { // every run is in its second attempt, so none has the status RETRYING
		<-attempting
	}
	stats, err := e.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, []int64{runs, 0, 1}, []int64{stats.Failing, stats.Blocked, stats.StoppedSchedules})
	requireAlerts(db, append(want[:1+listed], "flow: stopped schedules: 1")...)
}

func testAlertSeesPastOldFailures(t *testing.T, r *recipe) {
	clock := mongostoretest.NewClock(time.Now().Add(-2 * time.Hour))
	db := r.newDatabase(t, mongotest.Standalone(t), clock)
	storeFailedRun := func(id string) error {
		run := &struct{ mongostore.Header }{mongostore.Header{ID: id, Status: "FAILED", Outcome: "declined"}}
		_, err := db.engine.Store().Commit(t.Context(), run, mongostore.Changes{})
		return err
	}
	errs := make([]error, 1001) // more than a page
	mongotest.Concurrently(len(errs), func(i int) { errs[i] = storeFailedRun(fmt.Sprint("old-", i)) })
	require.NoError(t, errors.Join(errs...))
	require.Equal(t, "ok\n", db.start().requireExit(0))

	clock.Advance(110 * time.Minute)
	require.NoError(t, storeFailedRun("recent"))
	requireAlerts(db, `flow: recent failed AGE ago: "declined"`)
}

// requireAlerts runs the program, which must print exactly these lines and exit with 1. AGE stands for a duration.
func requireAlerts(db *recipeDatabase, lines ...string) {
	db.t.Helper()
	out := regexp.MustCompile(`(\d+h)?\d+m\d+s`).ReplaceAllString(db.start().requireExit(1), "AGE")
	require.Equal(db.t, strings.Join(lines, "\n")+"\n", out)
}
