package mongostoretest_test

import (
	"context"
	"errors"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// startRun starts "run-1" of a workflow named "job" on a new engine.
func startRun(t *testing.T, clock *mongostoretest.Clock, fn func(*flow.Context) error, opts ...flow.StartOptions) *flow.Engine {
	t.Helper()
	engine := storetest.NewEngine(t, newStore(t, clock), flow.Options{})
	job := flow.Register(engine, "job", func(c *flow.Context, _ int) (int, error) { return 0, fn(c) })
	_, err := job.Start(t.Context(), "run-1", 0, opts...)
	require.NoError(t, err)
	return engine
}

func TestRunForTimesOutAndPurgesRun(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	engine := startRun(t, &clock, func(c *flow.Context) error {
		_, err := flow.WaitForSignal[bool](c, "approval", 48*time.Hour)
		return err
	})
	clock.RunFor(t, 48*time.Hour-time.Second, engine)
	mongostoretest.RequireStatus(t, engine.Store(), "run-1", "WAITING")
	output := failureOutput(t, func(tb testing.TB) { mongostoretest.RequireNothingPending(tb, engine) })
	require.Contains(t, output, "run run-1 of workflow job has status WAITING\n    signal approval#1, until 2024-01-03 00:00:00")
	clock.RunFor(t, time.Second, engine)
	mongostoretest.RequireStatus(t, engine.Store(), "run-1", "FAILED")

	clock.RunFor(t, 29*24*time.Hour, engine)
	mongostoretest.RequireStatus(t, engine.Store(), "run-1", "FAILED")
	clock.RunFor(t, 2*24*time.Hour, engine)
	_, err := engine.Describe(t.Context(), "run-1")
	require.ErrorIs(t, err, mongostore.ErrNotFound)
}

func TestRunUntilIdleShowsPendingCallsOfEndlessRun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, tt := range map[string]struct {
		workflow func(*flow.Context) error
		want     string
	}{
		"Blocked": {func(*flow.Context) error { panic("no tool") }, `blocked, tried \d+ times, next at 2024-.*: panic: no tool`},
		"Retrying": {func(c *flow.Context) error {
			return flow.Parallel(c,
				func(c *flow.Context) error {
					return flow.Do(c, "charge", func(context.Context) error { return errors.New("no route") })
				},
				func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "stop", 0); return err })
		}, `signal stop#1, without a timeout\n +step charge, tried \d+ times, next at 2024-.*: no route`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var clock mongostoretest.Clock
			clock.SetMaxAdvances(5)
			engine := startRun(t, &clock, tt.workflow)
			output := failureOutput(t, func(tb testing.TB) { clock.RunUntilIdle(tb, engine) })
			require.Contains(t, output, "run run-1 of workflow job has status RETRYING")
			require.Regexp(t, tt.want, output)
		})
	}
}

func TestRunForStopsWhenRunCallsFatal(t *testing.T) {
	t.Parallel()
	step := func(name string, fn func()) func(*flow.Context) error {
		return func(c *flow.Context) error {
			return flow.Do(c, name, func(context.Context) error { fn(); return errors.New("no route") })
		}
	}
	for name, workflow := range map[string]func(c *flow.Context, fatal func()) error{
		"Workflow": func(_ *flow.Context, fatal func()) error { fatal(); return nil },
		"Step":     func(c *flow.Context, fatal func()) error { return step("a", fatal)(c) },
		"Branch": func(c *flow.Context, fatal func()) error {
			return flow.Parallel(c, step("a", fatal), step("b", func() {}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var clock mongostoretest.Clock
			var calls atomic.Int64
			engine := startRun(t, &clock, func(c *flow.Context) error {
				return workflow(c, func() { calls.Add(1); runtime.Goexit() })
			})
			output := failureOutput(t, func(tb testing.TB) { clock.RunFor(tb, 48*time.Hour, engine) })
			require.Contains(t, output, "a workflow or step called t.Fatal")
			require.EqualValues(t, 1, calls.Load())
		})
	}
}

func TestRunForReachesDelayAndDeadline(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	engine := startRun(t, &clock, func(c *flow.Context) error {
		_, err := flow.Select(c, "verdict", 72*time.Hour, flow.OnSignal[bool]("approve"))
		return err
	}, flow.StartOptions{At: clock.Now().Add(24 * time.Hour), Timeout: time.Hour})
	pending := func() string {
		return failureOutput(t, func(tb testing.TB) { mongostoretest.RequireNothingPending(tb, engine) })
	}
	clock.RunFor(t, 24*time.Hour-time.Second, engine)
	require.Regexp(t, `status WAITING\n +deadline at 2024-01-02 01:00:00.*\n +start at 2024-01-02 00:00:00`, pending())
	clock.RunFor(t, time.Second, engine)
	require.Regexp(t, `select verdict, until 2024-01-05 00:00:00.*\n +select verdict: signal approve\n`, pending())

	clock.RunUntilIdle(t, engine)
	require.Equal(t, time.Date(2024, 1, 2, 1, 0, 0, 0, time.UTC), clock.Now())
	mongostoretest.RequireStatus(t, engine.Store(), "run-1", "CANCELLED")
	mongostoretest.RequireTimers(t, engine.Store(), "run-1")
	require.Empty(t, pending())
}

func TestRunUntilIdleInterruptsStepThatAdvancesTheClock(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	var calls atomic.Int64
	engine := startRun(t, &clock, func(c *flow.Context) error {
		return flow.Do(c, "ask", func(ctx context.Context) error {
			calls.Add(1)
			clock.Advance(time.Hour) // also past the end of the lease
			<-ctx.Done()
			return ctx.Err()
		}, flow.StepOptions{Interruptible: true})
	}, flow.StartOptions{Timeout: time.Hour})
	clock.RunUntilIdle(t, engine)
	mongostoretest.RequireStatus(t, engine.Store(), "run-1", "CANCELLED")
	require.EqualValues(t, 1, calls.Load())
}

func TestRunForExplainsStepThatWaitsForTheClock(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	clock.SetRealTimeLimit(200 * time.Millisecond)
	engine := startRun(t, &clock, func(c *flow.Context) error {
		return flow.Do(c, "ask", func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }, flow.StepOptions{Interruptible: true})
	}, flow.StartOptions{Timeout: time.Minute})
	require.Contains(t, failureOutput(t, func(tb testing.TB) { clock.RunFor(tb, time.Hour, engine) }), "must call Clock.Advance itself")
}
