package flow_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func constantBackoff(d time.Duration) func(int) time.Duration {
	return func(int) time.Duration { return d }
}

// failTimes returns a step that fails n times and then succeeds. It is safe for concurrent use.
func failTimes(n int64) func(context.Context) error {
	var calls atomic.Int64
	return func(context.Context) error {
		if call := calls.Add(1); call <= n {
			return fmt.Errorf("failure %d", call)
		}
		return nil
	}
}

// funcOfOneStep returns a workflow that consists of the step "call".
func funcOfOneStep(fn func(context.Context) error, opts ...flow.StepOptions) func(*flow.Context) (int, error) {
	return func(c *flow.Context) (int, error) { return 0, flow.Do(c, "call", fn, opts...) }
}

// requireOnlyCheckpoint returns the checkpoint of the run "run".
func requireOnlyCheckpoint(f *fixture, e *flow.Engine, kind string, attempts int) flow.Checkpoint {
	f.t.Helper()
	d := f.describe(e, "run")
	require.Len(f.t, d.Checkpoints, 1, "pending %+v", d.Pending)
	require.Equal(f.t, kind, d.Checkpoints[0].Kind, d.Checkpoints[0].Error)
	require.Equal(f.t, attempts, d.Checkpoints[0].Attempts)
	return d.Checkpoints[0]
}

func TestStepRetriesWithoutLimitAndWithBoundedBackoffByDefault(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const failures = 14
		var times []time.Time
		step := failTimes(failures)
		e, _ := startFunc(f, funcOfOneStep(func(ctx context.Context) error {
			times = append(times, f.clock.Now())
			return step(ctx)
		}))
		f.clock.RunUntilIdle(t, e)

		requireOnlyCheckpoint(f, e, "result", failures+1)
		require.Greater(t, times[failures].Sub(times[0]), time.Second)
		for i := range failures {
			limit := min(200*time.Millisecond<<i, time.Minute)
			require.LessOrEqual(t, times[i+1].Sub(times[i]), limit+time.Millisecond, "after attempt %d", i+1)
		}
	})
}

func TestAttemptsAreCountedAcrossEngines(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		began := f.clock.Now()
		backoff := func(attempt int) time.Duration { return time.Duration(attempt) * time.Hour }
		fn := funcOfOneStep(failTimes(9), flow.StepOptions{MaxAttempts: 3, Backoff: backoff})
		e, run := startFunc(f, fn)
		f.clock.RunFor(t, time.Hour, e)

		d := f.describe(e, "run")
		require.Equal(t, []string{"RETRYING", "step call", "failure 2"}, []string{d.Summary.Status, d.Summary.ActivePath, d.Summary.Outcome})
		require.Equal(t, []flow.Pending{
			{Name: "step call", Error: "failure 2", Attempts: 2, Since: began, Until: began.Add(3 * time.Hour)},
		}, d.Pending)

		f.clock.RunUntilIdle(t, deployFunc(f, fn))
		require.Equal(t, `flow: step "call" failed: failure 3`, requireRunFailed(f, e, run))
		require.Equal(t, 3*time.Hour, requireOnlyCheckpoint(f, e, "error", 3).Duration)
	})
}

func TestStepOptionsOverrideDefaultsOfEngineFieldByField(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Step: flow.StepOptions{MaxAttempts: 2, Timeout: time.Hour, Backoff: constantBackoff(time.Minute)}})
		hasDeadline := map[string]bool{}
		call := func(name string, opts flow.StepOptions) func(*flow.Context) {
			step := failTimes(2)
			return func(c *flow.Context) {
				_ = flow.Do(c, name, func(ctx context.Context) error { _, hasDeadline[name] = ctx.Deadline(); return step(ctx) }, opts)
			}
		}
		calls := []func(*flow.Context){
			call("defaults", flow.StepOptions{}),
			call("unlimited", flow.StepOptions{MaxAttempts: -1, Timeout: -1}),
			call("own backoff", flow.StepOptions{Backoff: constantBackoff(time.Second)}),
		}
		start(f, registerFunc(e, func(c *flow.Context) (int, error) {
			for _, call := range calls {
				call(c)
			}
			return 0, nil
		}), "run", 0)
		f.clock.RunUntilIdle(t, e)

		var got []string
		for _, cp := range f.describe(e, "run").Checkpoints {
			got = append(got, fmt.Sprintf("%s after %d attempts and %v", cp.Kind, cp.Attempts, cp.Duration))
		}
		require.Equal(t, []string{"error after 2 attempts and 1m0s", "result after 3 attempts and 2m0s", "error after 2 attempts and 1s"}, got)
		require.Equal(t, map[string]bool{"defaults": true, "unlimited": false, "own backoff": true}, hasDeadline)
	})
}

func TestRetryAfterSetsDelayAndPermanentEndsRetries(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		errs := []error{
			fmt.Errorf("call: %w", mongostore.RetryAfter(5*time.Hour, errors.New("rate limited"))),
			fmt.Errorf("call: %w", mongostore.Permanent(errors.New("declined"))),
			nil,
		}
		e, _ := startFunc(f, funcOfOneStep(func(context.Context) (err error) { err, errs = errs[0], errs[1:]; return err }))
		f.clock.RunUntilIdle(t, e)

		cp := requireOnlyCheckpoint(f, e, "error", 2)
		require.Equal(t, 5*time.Hour, cp.Duration)
		require.Contains(t, cp.Error, "declined")
	})
}

func TestPanicInStepIsFailedAttemptButNeverTheLast(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		calls := 0
		e, _ := startFunc(f, funcOfOneStep(func(context.Context) error {
			switch calls++; calls {
			case 1:
				panic(mongostore.Permanent(errors.New("nil map")))
			case 2:
				runtime.Goexit()
			}
			return errors.New("declined")
		}, flow.StepOptions{MaxAttempts: 1, Backoff: constantBackoff(time.Minute)}))
		f.drain(e)
		f.requireStatus(e, "run", "RETRYING")
		require.Contains(t, f.describe(e, "run").Pending[0].Error, "nil map")

		for range 2 { // RunFor would take the Goexit for a t.Fatal
			f.clock.Advance(time.Minute)
			f.drain(e)
		}
		require.Equal(t, "declined", requireOnlyCheckpoint(f, e, "error", 3).Error)
	})
}

func TestErrorAfterStepTimeoutCountsAsAttempt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, funcOfOneStep(func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		}, flow.StepOptions{MaxAttempts: 2, Timeout: time.Millisecond}))
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, context.DeadlineExceeded.Error(), requireOnlyCheckpoint(f, e, "error", 2).Error)
	})
}

func TestResultAfterStepTimeoutIsAwaitedAndKept(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) (string, error) {
			return flow.Step(c, "call", func(ctx context.Context) (string, error) {
				<-ctx.Done()
				return "late", f.client.Ping(t.Context(), nil) // gives an engine that does not wait the time to go on
			}, flow.StepOptions{MaxAttempts: 1, Timeout: time.Millisecond})
		})
		f.drain(e)

		require.Equal(t, "late", result(f, run))
	})
}

func TestErrorAfterLostLeaseIsNotAnAttempt(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for a renewal")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		once := flow.StepOptions{MaxAttempts: 1}
		inStep, entered := context.WithCancel(f.ctx())
		ended, end := context.WithCancel(f.ctx())
		old := f.engineOn(f.client, mongostore.Config{}, flow.Options{LeaseFor: 12 * time.Second})
		start(f, registerFunc(old, func(c *flow.Context) (int, error) {
			return 0, flow.Do(c, "call", func(ctx context.Context) error {
				defer end()
				entered()
				<-ctx.Done()
				return ctx.Err()
			}, once)
		}), "run", 0)
		stopOld := f.run(old)
		<-inStep.Done()

		later := f.engineOn(f.client, mongostore.Config{Clock: mongostoretest.NewClock(time.Now().Add(time.Hour))}, flow.Options{})
		registerFunc(later, funcOfOneStep(func(context.Context) error {
			<-ended.Done()
			err := f.client.Ping(t.Context(), nil) // lets the old engine see the error before its shutdown
			stopOld()
			return err
		}, once))
		f.drain(later)

		requireOnlyCheckpoint(f, later, "result", 1)
	})
}

func TestShortBackoffIsWaitedInMemoryAndLongBackoffOnTimer(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		delays := []time.Duration{time.Millisecond, 20 * time.Millisecond, time.Hour}
		backoff := func(attempt int) time.Duration { return delays[attempt-1] }
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{Step: flow.StepOptions{Backoff: backoff}})
		start(f, registerFunc(e, funcOfOneStep(failTimes(3))), "run", 0)

		activations, err := e.Drain(f.ctx())

		require.NoError(t, err)
		require.Equal(t, 1, activations)
		f.requireStatus(e, "run", "RETRYING")
		require.Equal(t, 3, f.describe(e, "run").Pending[0].Attempts)
		mongostoretest.RequireTimers(t, e.Store(), "run", "wake")
	})
}

func TestLongBackoffIsWaitedInMemoryWhileAnotherBranchWorks(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for over a second")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{Step: flow.StepOptions{Backoff: constantBackoff(1200 * time.Millisecond)}})
		retried, markRetried := context.WithCancel(f.ctx())
		flaky := failTimes(1)
		start(f, registerFunc(e, func(c *flow.Context) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error { err := flow.Do(c, "flaky", flaky); markRetried(); return err },
				func(c *flow.Context) error {
					return flow.Do(c, "slow", func(context.Context) error { <-retried.Done(); return nil })
				},
			)
		}), "run", 0)
		f.drain(e)

		require.Equal(t, []string{"step flaky: result", "step slow: result"}, f.checkpoints(e, "run"))
	})
}

func TestEveryBackoffUsesTimerWithCustomClock(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, funcOfOneStep(failTimes(1), flow.StepOptions{Backoff: constantBackoff(time.Millisecond)}))
		f.drain(e)
		f.requireStatus(e, "run", "RETRYING")

		f.clock.RunFor(t, time.Millisecond, e)
		requireOnlyCheckpoint(f, e, "result", 2)
	})
}

func TestBackoffOutlastsWakeForAnotherBranch(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		flaky := failTimes(1)
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error {
					return flow.Do(c, "flaky", flaky, flow.StepOptions{Backoff: constantBackoff(time.Hour)})
				},
				func(c *flow.Context) error { return flow.Sleep(c, "pause", time.Minute) },
			)
		})
		f.clock.RunFor(t, 59*time.Minute, e)
		require.Equal(t, []string{"sleep pause: result"}, f.checkpoints(e, "run"))

		f.clock.RunFor(t, time.Minute, e)
		f.requireStatus(e, "run", "DONE")
	})
}
