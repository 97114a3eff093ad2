package flow_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// exampleOutage returns an engine whose run "chat-7" has failed twice at a step, the first time the given time ago.
func exampleOutage(duration time.Duration) (e *flow.Engine, done func()) {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock()
	_, err := flow.Register(e, "chat", func(c *flow.Context, _ string) (string, error) {
		return "", flow.Do(c, "ask model", func(context.Context) error { return errors.New("503 Service Unavailable") })
	}).Start(ctx, "chat-7", "Hello")
	exampleCheck(err)
	for _, d := range []time.Duration{0, duration} {
		clock.Advance(d)
		_, err = e.Drain(ctx)
		exampleCheck(err)
	}
	return e, done
}

func ExampleEngine_Stats() {
	e, done := exampleOutage(10 * time.Minute)
	defer done()

	stats, err := e.Stats(context.Background())
	exampleCheck(err)
	if stats.Failing+stats.Dead+stats.LongRunning+stats.StoppedSchedules > 0 {
		fmt.Println("alert:", stats.Failing, "failing,", stats.Blocked, "blocked")
	}
	// Output: alert: 1 failing, 0 blocked
}

func ExampleEngine_Failing() {
	e, done := exampleOutage(10 * time.Minute)
	defer done()

	for run, err := range e.Failing(context.Background()) {
		exampleCheck(err)
		fmt.Printf("%s at %s, %d attempts: %s\n", run.Summary.ID, run.Call, run.Attempts, run.Error)
	}
	// Output: chat-7 at step ask model, 2 attempts: 503 Service Unavailable
}

func ExampleAttempt() {
	e, done := exampleOutage(time.Minute)
	defer done()

	run, err := e.Describe(context.Background(), "chat-7")
	exampleCheck(err)
	for _, attempt := range run.FailedAttempts {
		fmt.Printf("%s, attempt %d after %v: %s\n", attempt.Name, attempt.Number, attempt.At.Sub(run.StartedAt), attempt.Error)
	}
	// Output:
	// step ask model, attempt 1 after 0s: 503 Service Unavailable
	// step ask model, attempt 2 after 1m0s: 503 Service Unavailable
}

func ExampleFinishedRun() {
	tb, done := mongotest.NewExampleTB()
	defer done()
	clock := new(mongostoretest.Clock)
	e := newExampleEngineWith(tb, exampleDatabase(tb), clock, flow.Options{OnFinish: func(run flow.FinishedRun) {
		fmt.Println(run.Workflow, run.Status, run.Duration) // a service updates its metrics instead
	}})

	_, err := flow.Register(e, "trial", func(c *flow.Context, _ string) (string, error) {
		return "expired", flow.Sleep(c, "trial period", 2*time.Hour)
	}).Start(context.Background(), "trial-ada", "")
	exampleCheck(err)
	clock.RunUntilIdle(tb, e)
	// Output: trial DONE 2h0m0s
}

func ExampleEngine_RestartSchedule() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock()
	defer done()
	drainAfter := func(d time.Duration) {
		clock.Advance(d)
		_, err := e.Drain(ctx)
		exampleCheck(err)
	}
	flow.Register(e, "report", func(c *flow.Context, _ time.Time) (int, error) {
		return 0, flow.Do(c, "send", func(context.Context) error {
			fmt.Println(c.RunID())
			return nil
		})
	}).Schedule("report", func(last time.Time) time.Time { return last.Add(time.Hour) }, func(at time.Time) time.Time { return at })
	drainAfter(0)
	exampleCheck(e.Terminate(ctx, "schedule report", "by mistake"))
	drainAfter(5 * time.Hour)

	exampleCheck(e.RestartSchedule(ctx, "report"))
	drainAfter(time.Hour)
	// Output: report@2024-01-01T06:00:00Z
}
