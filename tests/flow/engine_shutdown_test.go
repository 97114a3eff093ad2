package flow_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestShutdownLetsAStepFinishAndYieldsBeforeTheNextCall(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		ctx, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		deploy := func(version string) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engine(flow.Options{StopTimeout: mongotest.Timeout})
			return e, registerProcedure(e, "w", func(c *flow.Context) error {
				first := flow.Do(c, "first", func(ctx context.Context) error {
					steps.add("first in " + version)
					shutDown()
					return ctx.Err()
				})
				return errors.Join(first, flow.Do(c, "second", func(context.Context) error { steps.add("second in " + version); return nil }))
			})
		}
		old, w := deploy("old")
		start(f, w, "r", 0)

		require.NoError(t, old.Run(ctx))
		f.requireStatus(old, "r", "RUNNING")
		e, _ := deploy("new")
		f.drain(e) // without waiting for a lease to expire

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, []string{"first in old", "second in new"}, steps.all())
	})
}

// The shutdown also resets the event's attempt count, so the next activation looks like the run's first.
func TestShutdownNeitherCancelsNorFailsARun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		deploy := func(slow func(context.Context) error) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engine(flow.Options{StopTimeout: time.Millisecond, Step: flow.StepOptions{MaxAttempts: 1}})
			return e, registerProcedure(e, "w", func(c *flow.Context) error {
				err := steps.do(c, "begin "+c.RunID())
				switch c.RunID() {
				case "signal":
					return errors.Join(err, awaitBareSignal(c, "go"))
				case "sleep":
					return errors.Join(err, flow.Sleep(c, "nap", time.Hour))
				case "branch":
					return errors.Join(err, flow.Parallel(c, func(c *flow.Context) error { return flow.Do(c, "slow", slow) }))
				}
				return errors.Join(err, flow.Do(c, "slow", slow))
			})
		}
		meet, allBegun := newRendezvous(f, 2)
		old, w := deploy(func(ctx context.Context) error { meet(); <-ctx.Done(); return ctx.Err() })
		start(f, w, "signal", 0)
		start(f, w, "sleep", 0)
		f.drain(old)
		start(f, w, "step", 0)
		start(f, w, "branch", 0)
		stop := f.run(old)
		awaitClosed(f, allBegun)

		stop()

		for id, status := range map[string]string{"signal": "WAITING", "sleep": "WAITING", "step": "RUNNING", "branch": "RUNNING"} {
			f.requireStatus(old, id, status)
		}
		e, _ := deploy(func(context.Context) error { return nil })
		require.NoError(t, e.Signal(t.Context(), "signal", "go", nil, ""))
		f.clock.RunUntilIdle(t, e)
		for _, id := range []string{"signal", "sleep", "step", "branch"} {
			f.requireStatus(e, id, "DONE")
		}
		require.ElementsMatch(t, []string{"begin signal", "begin sleep", "begin step", "begin branch"}, steps.all())
		require.Equal(t, 1, f.describe(e, "step").Checkpoints[1].Attempts)
	})
}

// A program often closes its connections as soon as its ctx ends, long before the ctx of a step does.
func TestStepErrorDuringAShutdownIsNotAnAttempt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		ctx, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		e := f.engine(flow.Options{StopTimeout: mongotest.Timeout, Step: flow.StepOptions{MaxAttempts: 1}})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Do(c, "query", func(context.Context) error {
				if ctx.Err() != nil {
					return nil
				}
				shutDown()
				return errors.New("the connection pool is closed")
			})
		}), "run", 0)

		require.NoError(t, e.Run(ctx))
		require.Empty(t, f.checkpoints(e, "run"))
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		requireOnlyCheckpoint(f, e, "result", 1)
	})
}

func TestShutdownKeepsAnOutcomeThatAStepHasReturned(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	declined := errors.New("declined")
	for name, test := range map[string]struct {
		outlastsStopTimeout bool
		value               any
		err                 error
		want                string // the status, once a new engine has had the run
	}{
		"permanent error":         {false, nil, mongostore.Permanent(declined), "FAILED"},
		"late permanent error":    {true, nil, mongostore.Permanent(declined), "FAILED"},
		"late unusable result":    {true, func() {}, nil, "FAILED"},
		"delay":                   {false, nil, mongostore.RetryAfter(time.Hour, declined), "RETRYING"},
		"late delay":              {true, nil, mongostore.RetryAfter(time.Hour, declined), "RETRYING"},
		"permanent ended context": {true, nil, mongostore.Permanent(errors.New("rpc error: context canceled")), "DONE"},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				stopping, shutDown := context.WithCancel(f.ctx())
				defer shutDown()
				old := f.engine(flow.Options{
					StopTimeout: map[bool]time.Duration{true: time.Millisecond, false: mongotest.Timeout}[test.outlastsStopTimeout],
				})
				waitForSlowWrites(old)
				start(f, registerFunc(old, func(c *flow.Context) (any, error) {
					return flow.Step(c, "charge", func(ctx context.Context) (any, error) {
						if shutDown(); test.outlastsStopTimeout {
							<-ctx.Done()
						}
						return test.value, test.err
					})
				}), "run", 0)
				require.NoError(t, old.Run(stopping))

				e := deployFunc(f, func(c *flow.Context) (any, error) {
					return flow.Step(c, "charge", func(context.Context) (any, error) { return "charged", nil })
				})
				f.clock.RunFor(t, 2*time.Minute, e) // longer than a lease, and shorter than the delay

				f.requireStatus(e, "run", test.want)
			})
		})
	}
}

func TestShutdownKeepsTheDeadlinesAndAttemptsOfOtherBranches(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		stopping, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		failed := make(chan struct{})
		e := f.engine(flow.Options{
			StopTimeout: time.Millisecond, Step: flow.StepOptions{Backoff: func(int) time.Duration { close(failed); return time.Hour }},
		})
		waitForSlowWrites(e)
		start(f, registerProcedure(e, "w", inParallel(
			func(c *flow.Context) error { return flow.Do(c, "flaky", failTimes(1)) },
			func(c *flow.Context) error {
				return flow.Do(c, "slow", func(ctx context.Context) error { awaitClosed(f, failed); shutDown(); <-ctx.Done(); return ctx.Err() })
			},
		)), "r", 0)

		require.NoError(t, e.Run(stopping))

		pending := f.describe(e, "r").Pending
		require.Len(t, pending, 1)
		require.Equal(t, []any{"step flaky", 1, f.clock.Now().Add(time.Hour)}, []any{pending[0].Name, pending[0].Attempts, pending[0].Until})
	})
}
