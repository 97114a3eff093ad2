package flow_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

type interceptorFunc = func(ctx context.Context, step flow.StepInfo, next func(context.Context) error) error

type interceptorKey struct{}

// runIntercepted executes a run that consists of one step with two attempts, a minute apart.
func runIntercepted(f *fixture, interceptor interceptorFunc, step func(context.Context) error) *flow.Engine {
	f.t.Helper()
	e := f.engine(flow.Options{Interceptor: interceptor, Step: flow.StepOptions{MaxAttempts: 2, Backoff: constantBackoff(time.Minute)}})
	start(f, registerFunc(e, funcOfOneStep(step)), "run", 0)
	f.clock.RunFor(f.t, time.Minute, e)
	return e
}

func TestInterceptorWrapsEachAttemptButNoReplay(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var seen []string
		e := f.engine(flow.Options{Interceptor: func(ctx context.Context, step flow.StepInfo, next func(context.Context) error) error {
			err := next(context.WithValue(ctx, interceptorKey{}, flow.IdempotencyKey(ctx)))
			seen = append(seen, fmt.Sprintf("{%s %s %s %d %v} %v", step.RunID, step.Workflow, step.Step, step.Attempt, step.Carried, err))
			return err
		}})
		flaky := failTimes(1)
		hasContext := func(ctx context.Context) (bool, error) {
			return flow.IdempotencyKey(ctx) != "" && ctx.Value(interceptorKey{}) == flow.IdempotencyKey(ctx), nil
		}
		run := start(f, registerFunc(e, func(c *flow.Context) (bool, error) {
			_ = flow.Do(c, "do", flaky)
			inStep, _ := flow.Step(c, "step", hasContext)
			inTransaction, _ := flow.Transaction(c, "transaction", hasContext)
			return inStep && inTransaction, flow.Sleep(c, "replay", time.Hour)
		}), "run", 0)
		f.clock.RunUntilIdle(t, e)

		require.True(t, result(f, run), "the step gets the interceptor's ctx")
		require.Equal(t, []string{
			"{run job do 1 map[]} failure 1", "{run job do 2 map[]} <nil>", "{run job step 1 map[]} <nil>", "{run job transaction 1 map[]} <nil>",
		}, seen)
	})
}

func TestInterceptorGetsValuesCarriedFromStart(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		carry := func(ctx context.Context) map[string]string {
			trace, _ := ctx.Value(interceptorKey{}).(string)
			return map[string]string{"trace": trace}
		}
		starter := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Carry: carry}, flow.Options{})
		_, err := flow.Register[int, int](starter, "job", nil).Start(context.WithValue(t.Context(), interceptorKey{}, "trace-1"), "run", 0)
		require.NoError(t, err)

		var seen []string
		e := f.engine(flow.Options{Interceptor: func(ctx context.Context, step flow.StepInfo, next func(context.Context) error) error {
			seen = append(seen, step.RunID+" "+step.Carried["trace"])
			clear(step.Carried)
			return next(ctx)
		}})
		child := flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) { return 0, flow.Do(c, "call", failTimes(0)) })
		flow.Register(e, "job", func(c *flow.Context, generation int) (int, error) {
			new(stepLog).do(c, "call")
			if generation == 0 {
				return 0, flow.ContinueAsNew(1)
			}
			return flow.RunChild(c, child, "child", 0)
		})
		f.drain(e)

		require.Equal(t, []string{"run trace-1", "run trace-1", "child trace-1"}, seen)
	})
}

func TestStepKeepsIdempotencyKeyIfInterceptorReplacesContext(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var key string
		runIntercepted(f, func(_ context.Context, _ flow.StepInfo, next func(context.Context) error) error {
			return next(t.Context())
		}, func(ctx context.Context) error { key = flow.IdempotencyKey(ctx); return nil })

		require.Len(t, key, 32)
	})
}

func TestInterceptorMayWrapErrorAndMakeItPermanent(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := runIntercepted(f, func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
			return mongostore.Permanent(fmt.Errorf("gateway: %w", next(ctx)))
		}, failTimes(1))

		require.Contains(t, requireOnlyCheckpoint(f, e, "error", 1).Error, "gateway: failure 1")
	})
}

func TestInterceptorCannotTurnFailureIntoSuccess(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := runIntercepted(f, func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
			_ = next(ctx)
			return nil
		}, failTimes(2))

		require.Equal(t, "failure 2", requireOnlyCheckpoint(f, e, "error", 2).Error)
	})
}

func TestInterceptorCannotRepeatStepOrTurnSuccessIntoFailure(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var secondErr error
		calls := 0
		e := runIntercepted(f, func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
			_ = next(ctx)
			secondErr = next(ctx)
			return secondErr
		}, func(context.Context) error { calls++; return nil })

		requireOnlyCheckpoint(f, e, "result", 1)
		require.Equal(t, 1, calls)
		requireInvalidField(t, secondErr, "Options.Interceptor")
	})
}

func TestInterceptorThatSkipsNextFailsAttempt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := runIntercepted(f, func(context.Context, flow.StepInfo, func(context.Context) error) error { return nil }, failTimes(0))

		require.Contains(t, requireOnlyCheckpoint(f, e, "error", 2).Error, "did not call next")
	})
}

func TestPanicThatInterceptorRecoversIsNeverTheLastAttempt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := runIntercepted(f, func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
			defer func() { _ = recover() }()
			return next(ctx)
		}, func(context.Context) error { panic("nil map") })

		f.requireStatus(e, "run", "RETRYING")
		require.Equal(t, 2, f.describe(e, "run").Pending[0].Attempts)
	})
}

func TestPanicInInterceptorIsNeverTheLastAttempt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := runIntercepted(f, func(context.Context, flow.StepInfo, func(context.Context) error) error { panic("nil tracer") }, failTimes(0))

		f.requireStatus(e, "run", "RETRYING")
		require.Contains(t, f.describe(e, "run").Pending[0].Error, "nil tracer")
	})
}
