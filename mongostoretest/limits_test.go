package mongostoretest_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

var modelTicket = flow.Ticket{Limit: "model", Key: "acme"}

// limitedApp has an engine with the limit "model", and a workflow named "job".
type limitedApp struct {
	store  *mongostore.Store
	engine *flow.Engine
	job    *flow.Workflow[int, int]
}

func openLimitedApp(t testing.TB, client *mongo.Client, cfg mongostore.Config, total flow.Quota, fn func(*flow.Context) error) limitedApp {
	t.Helper()
	cfg.OpTimeout = mongotest.Timeout
	store, err := mongostore.New(client, cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) }) // a nudge must not outlive the client
	engine, err := flow.New(store, flow.Options{Limits: map[string]flow.Limit{"model": {Total: total}}})
	require.NoError(t, err)
	return limitedApp{store, engine, flow.Register(engine, "job", func(c *flow.Context, _ int) (int, error) { return 0, fn(c) })}
}

func limitsDatabase(t *testing.T) (*mongo.Client, string) {
	t.Helper()
	return mongotest.ReplicaSet(t).IndexedDatabase(t, "test kit with limits", func(client *mongo.Client, db string) {
		app := openLimitedApp(t, client, mongostore.Config{Database: db}, flow.Quota{}, nil)
		require.NoError(t, errors.Join(app.engine.Setup(t.Context()), app.store.Close(t.Context())))
	})
}

func newLimitedApp(t *testing.T, clock *mongostoretest.Clock, total flow.Quota, fn func(*flow.Context) error) limitedApp {
	t.Helper()
	client, db := limitsDatabase(t)
	app := openLimitedApp(t, client, mongostore.Config{Database: db, Clock: clock}, total, fn)
	t.Cleanup(func() { require.NoError(t, app.store.Close(context.Background())) })
	return app
}

// start starts the runs from "run-1" to "run-<n>".
func (app limitedApp) start(ctx context.Context, n int, ticket flow.Ticket) error {
	for i := range n {
		if _, err := app.job.Start(ctx, fmt.Sprint("run-", i+1), 0, flow.StartOptions{Ticket: ticket}); err != nil {
			return err
		}
	}
	return nil
}

// countedSteps returns a workflow of n concurrent steps.
func countedSteps(n int, ticket flow.Ticket, calls *atomic.Int64) func(*flow.Context) error {
	return func(c *flow.Context) error {
		return flow.ForEach(c, make([]int, n), n, func(c *flow.Context, i, _ int) error {
			return flow.Do(c, fmt.Sprint("ask-", i), func(context.Context) error { calls.Add(1); return nil }, flow.StepOptions{Ticket: ticket})
		})
	}
}

// ticketHolders gives the ticket to the runs or to their steps.
var ticketHolders = map[string]struct{ run, step flow.Ticket }{"RunTicket": {run: modelTicket}, "StepTicket": {step: modelTicket}}

func TestRunForAdmitsTenAnHour(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, tickets := range ticketHolders {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var clock mongostoretest.Clock
			var calls atomic.Int64
			app := newLimitedApp(t, &clock, flow.Quota{Rate: 10, Per: time.Hour}, countedSteps(1, tickets.step, &calls))
			require.NoError(t, app.start(t.Context(), 25, tickets.run))
			clock.RunFor(t, time.Hour-time.Second, app.engine)
			require.EqualValues(t, 10, calls.Load())
			clock.RunFor(t, time.Second, app.engine)
			require.EqualValues(t, 20, calls.Load())
			clock.RunFor(t, time.Hour, app.engine)
			require.EqualValues(t, 25, calls.Load())
			mongostoretest.RequireNothingPending(t, app.engine)
		})
	}
}

// Each ticket needs one clock advance, and the limit's timer is the only thing that is ever due.
func TestRunUntilIdleCountsWaitingTickets(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const backlog = 8
	for name, tt := range map[string]struct {
		runs      int
		run, step flow.Ticket
	}{"Runs": {runs: backlog, run: modelTicket}, "StepsOfOneRun": {runs: 1, step: modelTicket}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var clock mongostoretest.Clock
			var calls atomic.Int64
			clock.SetMaxAdvances(2)
			app, began := newLimitedApp(t, &clock, flow.Quota{Rate: 1, Per: time.Hour}, countedSteps(backlog/tt.runs, tt.step, &calls)), clock.Now()
			require.NoError(t, app.start(t.Context(), tt.runs, tt.run))
			clock.RunUntilIdle(t, app.engine)
			require.EqualValues(t, backlog, calls.Load())
			require.Equal(t, (backlog-1)*time.Hour, clock.Now().Sub(began))
		})
	}
}

func TestRunUntilIdleReturnsIfNoTicketWillBeAdmitted(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	app := newLimitedApp(t, &clock, flow.Quota{Concurrency: 1}, func(c *flow.Context) error {
		_, err := flow.WaitForSignal[bool](c, "approval", 0)
		return err
	})
	pending := func() string {
		return failureOutput(t, func(tb testing.TB) { mongostoretest.RequireNothingPending(tb, app.engine) })
	}
	require.NoError(t, app.start(t.Context(), 2, modelTicket))
	require.Contains(t, pending(), "run run-1 ", "before the limit is stored")

	began := clock.Now()
	clock.RunUntilIdle(t, app.engine)
	require.Equal(t, "mongostoretest: found pending entries or dead letters:\n  run run-2 of workflow job has status WAITING\n"+
		"    limit model acme, waiting for a slot since 2024-01-01 00:00:00\n", pending())

	require.NoError(t, app.engine.SetQuota(t.Context(), "model", "", &flow.Quota{Concurrency: -1}))
	require.NoError(t, app.engine.Terminate(t.Context(), "run-1", ""))
	clock.RunUntilIdle(t, app.engine)
	require.Contains(t, pending(), "limit model acme")
	require.Equal(t, began, clock.Now())

	require.NoError(t, app.engine.Cancel(t.Context(), "run-2"))
	require.Empty(t, pending(), "a limit that is due is not pending work")
}

func TestFailureOutputTellsLimitFromRunOfSameName(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	var clock mongostoretest.Clock
	clock.SetMaxAdvances(1)
	app := newLimitedApp(t, &clock, flow.Quota{Rate: 1, Per: time.Hour}, func(c *flow.Context) error {
		return flow.Do(c, "ask", func(context.Context) error { return errors.New("no route") },
			flow.StepOptions{Ticket: modelTicket, Backoff: func(int) time.Duration { return time.Minute }})
	})
	_, err := app.job.Start(t.Context(), "model", 0)
	require.NoError(t, err)
	clock.RunFor(t, time.Minute, app.engine)
	output := failureOutput(t, func(tb testing.TB) { clock.RunUntilIdle(tb, app.engine) })
	require.Regexp(t, `still pending:\n  run model of workflow job has status \w+\n    limit model acme, waiting for a slot since`, output)
	require.Regexp(t, `\n  limit "model" next looks for free slots at 2024-01-01 02:00:00\n$`, output)
}

// watchedClient calls started before each command.
func watchedClient(t *testing.T, started func(command bson.Raw)) *mongo.Client {
	t.Helper()
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) { started(e.Command) }}
	return mongotest.ReplicaSet(t).Client(t, options.Client().SetMonitor(monitor))
}

func TestRunForDrainsAgainIfLimitBecomesDueLate(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	var calls atomic.Int64
	direct, db := limitsDatabase(t)
	cfg := mongostore.Config{Database: db, Clock: &clock}
	starter := openLimitedApp(t, direct, cfg, flow.Quota{}, nil)
	var startErr error
	start := sync.OnceFunc(func() {
		startErr = errors.Join(starter.start(t.Context(), 1, modelTicket), starter.store.Close(t.Context()))
	})
	worker := openLimitedApp(t, watchedClient(t, func(command bson.Raw) {
		if !command.Lookup("projection", "tickets.others.count").IsZero() { // the first read after the drain
			start()
		}
	}), cfg, flow.Quota{}, countedSteps(1, flow.Ticket{}, &calls))
	clock.RunUntilIdle(t, worker.engine)
	require.NoError(t, errors.Join(startErr, worker.store.Close(t.Context())))
	require.EqualValues(t, 1, calls.Load())
}

func TestRunForChecksOnlyOnceThatEngineHasNoLimits(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	var checks atomic.Int64
	_, db := limitsDatabase(t)
	store, err := mongostore.New(watchedClient(t, func(command bson.Raw) {
		if id, _ := command.Lookup("filter", "_id").StringValueOK(); id == "limits" {
			checks.Add(1)
		}
	}), mongostore.Config{Database: db, Clock: &clock})
	require.NoError(t, err)
	engine, err := flow.New(store, flow.Options{})
	require.NoError(t, err)
	_, err = flow.Register(engine, "job", func(c *flow.Context, _ int) (int, error) {
		return 0, errors.Join(flow.Sleep(c, "a", time.Minute), flow.Sleep(c, "b", time.Minute), flow.Sleep(c, "c", time.Minute))
	}).Start(t.Context(), "run-1", 0)
	require.NoError(t, err)
	clock.RunFor(t, 0, engine) // the engine's own check
	checks.Store(0)
	clock.RunUntilIdle(t, engine)
	require.NoError(t, store.Close(t.Context()))
	require.EqualValues(t, 1, checks.Load())
}

func TestTwiceIgnoresLimitsThatBecomeDue(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	var calls atomic.Int64
	client, db := mongostoretest.Database(t)
	cfg, quota := mongostore.Config{Database: db, Clock: &clock}, flow.Quota{Concurrency: 1}
	app := openLimitedApp(t, client, cfg, quota, countedSteps(1, flow.Ticket{}, &calls))
	clock.RunUntilIdle(t, app.engine)
	h := newIdempotentHandlers(app.store)
	h.Outbox = func(ctx context.Context, _ mongostore.OutboxEntry) error {
		starter := openLimitedApp(t, client, cfg, quota, nil)
		return errors.Join(starter.start(ctx, 1, modelTicket), starter.store.Close(ctx)) // Close waits until the limit is due
	}
	placeOrder(t, app.store, &clock)
	clock.RunUntilIdle(t, newRelay(t, app.store, mongostoretest.Twice(t, app.store, h)), app.engine)
	require.EqualValues(t, 1, calls.Load())
}

func TestLoseReplySkipsWritesThatOnlyScheduleLimit(t *testing.T) {
	t.Parallel()
	_, db := limitsDatabase(t)
	var clock mongostoretest.Clock
	weather := mongostoretest.BadWeather(t)
	app := openLimitedApp(t, weather.Client(), mongostore.Config{Database: db, Clock: &clock}, flow.Quota{}, nil)
	require.NoError(t, app.engine.SetQuota(t.Context(), "model", "", &flow.Quota{Concurrency: -1}))
	require.NoError(t, app.start(t.Context(), 1, modelTicket))
	clock.RunUntilIdle(t, app.engine)

	weather.LoseReply()
	clock.RunUntilIdle(t, app.engine) // the waiting ticket makes the engine lease the limit
	require.Zero(t, weather.DroppedReplies())
	require.NoError(t, app.engine.SetQuota(t.Context(), "model", "", &flow.Quota{Concurrency: -2}))
	require.Equal(t, 1, weather.DroppedReplies())
	require.NoError(t, app.store.Close(t.Context()))
}

// The first crash that delays the run is the one before the limit's commit, which leaves the limit leased for a few seconds.
func TestCrashAtCommitOfLimitWaitsForItsLease(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	output := crashOutput(t, func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		app := openLimitedApp(t, client, mongostore.Config{Database: db, Clock: clock}, flow.Quota{}, func(*flow.Context) error { return nil })
		return mongostoretest.App{
			Relays: []mongostoretest.Relay{app.engine},
			Steps:  steps{func(ctx context.Context) error { return app.start(ctx, 1, modelTicket) }},
			RunFor: time.Second,
			Outcome: func(ctx context.Context) (any, error) {
				run, err := app.engine.Describe(ctx, "run-1")
				if err != nil {
					return nil, err
				}
				require.Equal(t, "DONE", run.Summary.Status)
				return run.Summary.FinishedAt.UTC().Format(time.TimeOnly), nil
			},
		}
	})
	require.Contains(t, output, "just before write 3 (update flow__limits_executions: model), which follows write 2 (")
	require.Regexp(t, `got "?00:00:0[1-9]`, output)
}

func TestEngineAcceptsQueuedRun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	mongostoretest.TestEngine(t, func(t testing.TB, client *mongo.Client, db string) mongostoretest.Engine {
		app := openLimitedApp(t, client, mongostore.Config{Database: db}, flow.Quota{Concurrency: 1}, nil)
		return mongostoretest.Engine{
			Start:   func(ctx context.Context) error { return app.start(ctx, 1, modelTicket) },
			Signals: []string{"approval"},
			Signal:  func(ctx context.Context, name string) error { return app.engine.Signal(ctx, "run-1", name, true, name) },
			Read: func(ctx context.Context) (any, error) {
				run, err := app.engine.Describe(ctx, "run-1")
				if err != nil {
					return nil, err
				}
				return []any{run.Summary.ActivePath, run.UnreadSignals}, nil
			},
		}
	})
}
