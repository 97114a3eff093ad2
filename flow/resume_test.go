package flow_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func declineStep(c *flow.Context, name string) error {
	return flow.Do(c, name, func(context.Context) error { return mongostore.Permanent(errors.New("declined")) })
}

func TestResumeEndsBackoffButNoWait(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		flaky := failTimes(1)
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error {
					return flow.Do(c, "flaky", flaky, flow.StepOptions{Backoff: constantBackoff(time.Hour)})
				},
				func(c *flow.Context) error { return flow.Sleep(c, "pause", time.Hour) },
			)
		})
		f.drain(e)
		require.NoError(t, e.Resume(t.Context(), "run"))
		f.drain(e)
		requireOnlyCheckpoint(f, e, "result", 2)

		require.NoError(t, e.Resume(t.Context(), "run"))
		f.requireStatus(e, "run", "WAITING")
		f.clock.RunFor(t, time.Hour, e)
		f.requireStatus(e, "run", "DONE")
	})
}

func TestResumeDuringActivationEndsBackoff(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		operator, flaky := f.engine(flow.Options{}), failTimes(1)
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error {
					return flow.Do(c, "flaky", flaky, flow.StepOptions{Backoff: constantBackoff(time.Hour)})
				},
				func(c *flow.Context) error {
					_ = flow.Sleep(c, "pause", time.Minute)
					return flow.Do(c, "slow", func(ctx context.Context) error { return operator.Resume(ctx, "run") })
				},
			)
		})
		f.clock.RunFor(t, time.Minute, e)

		f.requireStatus(e, "run", "DONE")
	})
}

func TestResumeRetriesBlockedRunNow(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, funcOfOneStep(failTimes(0)))
		f.drain(f.engine(flow.Options{}))
		requireBlockedBy(f, e, "run", "not registered")

		require.NoError(t, e.Resume(t.Context(), "run"))
		f.drain(e)
		f.requireStatus(e, "run", "DONE")
	})
}

func TestResumeRequeuesDeadLetter(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, funcOfOneStep(failTimes(0)))
		relay, err := e.Store().NewRelay(mongostore.Handlers{
			Outbox: func(context.Context, mongostore.OutboxEntry) error {
				return mongostore.Permanent(errors.New("crashed"))
			},
			Timer: func(context.Context, mongostore.Timer) error { return nil },
		}, mongostore.RelayConfig{})
		require.NoError(t, err)
		f.clock.RunUntilIdle(t, relay)
		f.drain(e)
		require.Contains(t, f.describe(e, "run").DeadLetter, "crashed")

		require.NoError(t, e.Resume(t.Context(), "run"))
		f.drain(e)
		f.requireStatus(e, "run", "DONE")
		mongostoretest.RequireNothingPending(t, e)
	})
}

func TestResumeRetriesFailedStepWithSameKeyAndNewAttempts(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		keys, flaky := map[string]int{}, failTimes(4)
		e, run := startFunc(f, func(c *flow.Context) (string, error) {
			executed.do(c, "reserve")
			err := flow.Do(c, "charge", func(ctx context.Context) error {
				keys[flow.IdempotencyKey(ctx)]++
				return flaky(ctx)
			}, flow.StepOptions{MaxAttempts: 2})
			if err != nil {
				c.SetLabel("failed", "charge") // not a call
				return "", fmt.Errorf("order: %w", err)
			}
			executed.do(c, "ship")
			return "shipped", flow.Sleep(c, "replay", time.Hour)
		})
		for _, failure := range []string{"failure 2", "failure 4"} {
			f.clock.RunUntilIdle(t, e)
			require.Contains(t, requireRunFailed(f, e, run), failure)
			require.NoError(t, e.Resume(t.Context(), "run"))
			require.NoError(t, e.Resume(t.Context(), "run"), "a repeated call does nothing")
			reopened := f.describe(e, "run").Summary
			require.Equal(t, []any{"RUNNING", "", time.Time{}}, []any{reopened.Status, reopened.Outcome, reopened.FinishedAt})
		}
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, "shipped", result(f, run))
		require.Equal(t, stepLog{"reserve", "ship"}, executed)
		require.Equal(t, []int{5}, slices.Collect(maps.Values(keys)))
		require.Equal(t, []string{
			"step reserve: result", "step charge: error", "retry 1 charge: error", "retry 2 charge: result",
			"step ship: result", "sleep replay: result",
		}, f.checkpoints(e, "run"))
	})
}

func TestResumeRetriesFailedStepOfEachBranchButNoHandledFailure(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		steps := []func(context.Context) error{failTimes(1), failTimes(0), failTimes(1)}
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			_ = declineStep(c, "optional")
			return 0, flow.ForEach(c, steps, len(steps), func(c *flow.Context, i int, step func(context.Context) error) error {
				return flow.Do(c, strconv.Itoa(i), step, flow.StepOptions{MaxAttempts: 1})
			})
		})
		f.drain(e)
		require.NoError(t, e.Resume(t.Context(), "run"))
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		require.ElementsMatch(t, []string{
			"step optional: error", "step 0: error", "step 1: result", "step 2: error", "retry 1 0: result", "retry 1 2: result",
		}, f.checkpoints(e, "run"))
	})
}

// unresumableFuncs returns workflows whose runs end in a way that Resume must not reopen.
func unresumableFuncs(child *flow.Workflow[int, int]) map[string]func(*flow.Context) error {
	charge := func(c *flow.Context) error { return declineStep(c, "charge") }
	refund := func(c *flow.Context) error { return flow.Do(c, "refund", failTimes(0)) }
	compensated := func(c *flow.Context) error { return errors.Join(charge(c), refund(c)) }
	runChild := func(c *flow.Context) error { _, err := flow.RunChild(c, child, c.RunID()+"/child", 0); return err }
	return map[string]func(*flow.Context) error{
		"done":                    func(c *flow.Context) error { _ = charge(c); return nil },
		"cancelled":               func(c *flow.Context) error { return errors.Join(charge(c), flow.ErrCancelled) },
		"refunded and reworded":   func(c *flow.Context) error { return errors.New(compensated(c).Error()) },
		"made-up StepError":       func(c *flow.Context) error { _ = charge(c); return &flow.StepError{Step: "other"} },
		"refunded":                compensated,
		"refunded by defer":       func(c *flow.Context) error { defer func() { _ = refund(c) }(); return charge(c) },
		"refunded in the branch":  func(c *flow.Context) error { return flow.Parallel(c, compensated) },
		"refunded after Parallel": func(c *flow.Context) error { return errors.Join(flow.Parallel(c, charge), refund(c)) },
		"refunded in a Parallel":  func(c *flow.Context) error { return errors.Join(charge(c), flow.Parallel(c, refund)) },
		"refund failed":           func(c *flow.Context) error { return errors.Join(charge(c), declineStep(c, "refund")) },
		"slept":                   func(c *flow.Context) error { return errors.Join(charge(c), flow.Sleep(c, "pause", 0)) },
		"child refunded":          runChild,
		"step and child failed":   func(c *flow.Context) error { return flow.Parallel(c, charge, runChild) },
	}
}

func TestResumeRefusesRunThatDidNotEndWithFailedStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		funcs := unresumableFuncs(flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) {
			return 0, errors.Join(declineStep(c, "charge"), flow.Do(c, "refund", failTimes(0)))
		}))
		w := registerFunc(e, func(c *flow.Context) (int, error) { return 0, funcs[c.RunID()](c) })
		start(f, w, "terminated", 0)
		require.NoError(t, e.Terminate(t.Context(), "terminated", ""))
		for id := range funcs {
			start(f, w, id, 0)
		}
		f.drain(e)

		for _, id := range append(slices.Collect(maps.Keys(funcs)), "child refunded/child", "terminated") {
			require.ErrorIs(t, e.Resume(t.Context(), id), flow.ErrFinished, id)
		}
		mongostoretest.RequireNothingPending(t, e)
	})
}

func TestResumeRefusesRunThatWasTerminatedAfterResume(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) (int, error) { return 0, declineStep(c, "charge") })
		f.drain(e)
		require.NoError(t, e.Resume(t.Context(), "run"))
		require.NoError(t, e.Terminate(t.Context(), "run", "fraud"))

		require.ErrorIs(t, e.Resume(t.Context(), "run"), flow.ErrFinished)
	})
}

func TestResumeDuringAnAttemptEndsOnlyOneBackoff(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, attempts := f.engineOn(f.client, mongostore.Config{}, flow.Options{}), 0
		start(f, registerFunc(e, funcOfOneStep(func(ctx context.Context) (err error) {
			if attempts++; attempts == 1 {
				err = e.Resume(ctx, "run")
				time.Sleep(1100 * time.Millisecond) // the engine reads a run again after a second
			}
			return mongostore.RetryAfter(time.Hour, errors.Join(err, errors.New("429")))
		})), "run", 0)

		f.drain(e)

		require.Equal(t, 2, attempts)
	})
}

func TestResumeReopensARunThatANewPrimaryDoesNotShowAsFailedYet(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		worker := f.engine(flow.Options{})
		start(f, flow.Register(worker, "failing", func(c *flow.Context, _ int) (int, error) {
			return 0, flow.Do(c, "charge", func(context.Context) error { return mongostore.Permanent(errors.New("declined")) })
		}), "run", 0)
		operator, _, stale := f.engineBeforeFailover()
		f.drain(worker)
		f.requireStatus(worker, "run", "FAILED")

		stale.FailOver()

		require.NoError(t, operator.Resume(f.ctx(), "run"))
		f.requireStatus(worker, "run", "RUNNING")
	})
}
