package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var interruptible = flow.StepOptions{Interruptible: true}

// awaitInterrupt is the body of a step that lasts until its ctx ends.
func awaitInterrupt(f *fixture, ctx context.Context) error { //nolint:revive // all helpers take the fixture first
	awaitClosed(f, ctx.Done())
	assert.ErrorIs(f.t, context.Cause(ctx), flow.ErrCancelled) //nolint:testifylint // not in the test's goroutine
	return ctx.Err()
}

func TestInterruptibleStepEndsWhenItsRunIsStopped(t *testing.T) {
	cancel := func(f *fixture, e *flow.Engine) error { return e.Cancel(f.ctx(), "r") }
	timeOut := func(f *fixture, _ *flow.Engine) error { f.clock.Advance(time.Hour); return nil }
	terminate := func(f *fixture, e *flow.Engine) error { return e.Terminate(f.ctx(), "r", "") }
	for name, test := range map[string]struct {
		stop     func(*fixture, *flow.Engine) error
		isRemote bool
		status   string
		steps    []string
	}{
		"Cancel":           {cancel, false, "CANCELLED", []string{"charge", "refund"}},
		"remote Cancel":    {cancel, true, "CANCELLED", []string{"charge", "refund"}},
		"Terminate":        {terminate, false, "FAILED", []string{"charge"}},
		"remote Terminate": {terminate, true, "FAILED", []string{"charge"}},
		"Timeout":          {timeOut, false, "CANCELLED", []string{"charge", "refund"}},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				var attempts atomic.Int64
				e := f.engine(flow.Options{LeaseFor: 24 * time.Hour, Step: flow.StepOptions{MaxAttempts: 1}})
				operator := e
				if test.isRemote {
					operator = f.engine(flow.Options{})
				}
				startWith(f, registerProcedure(e, "w", steps.order(func(c *flow.Context) error {
					return flow.Do(c, "model", func(ctx context.Context) error {
						attempts.Add(1)
						f.expectNoError(test.stop(f, operator))
						return mongostore.Permanent(awaitInterrupt(f, ctx))
					}, interruptible)
				})), "r", inAnHour)

				f.drain(e)

				f.requireStatus(e, "r", test.status)
				require.Equal(t, test.steps, steps.all())
				require.EqualValues(t, 1, attempts.Load())
			})
		})
	}
}

func TestInterruptedStepKeepsItsResult(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			err := flow.Do(c, "charge", func(ctx context.Context) error {
				f.expectNoError(e.Cancel(f.ctx(), "r"))
				_ = awaitInterrupt(f, ctx)
				return nil
			}, interruptible)
			f.expectNoError(err)
			return errors.Join(steps.do(c, "ship"), steps.do(c, "refund"))
		}), "r", 0)

		f.drain(e)

		require.Equal(t, []string{"step charge: result", "step ship: cancelled", "step refund: result"}, f.checkpoints(e, "r"))
	})
}

func TestCancelInterruptsNeitherIgnoreCancelNorCompensation(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Step: interruptible})
		meet, _ := newRendezvous(f, 3)
		interrupted := make(chan struct{})
		outlast := func(ctx context.Context) error {
			meet()
			awaitClosed(f, interrupted)
			return ctx.Err()
		}
		start(f, registerProcedure(e, "w", inParallel(
			func(c *flow.Context) error {
				return flow.Do(c, "charge", outlast, flow.StepOptions{IgnoreCancel: true})
			},
			func(c *flow.Context) error {
				err := flow.Do(c, "model", func(ctx context.Context) error { meet(); return awaitInterrupt(f, ctx) })
				return errors.Join(err, flow.Do(c, "undo", func(ctx context.Context) error { close(interrupted); return ctx.Err() }))
			},
			func(c *flow.Context) error {
				return flow.Do(c, "cancel", func(context.Context) error { meet(); return e.Cancel(f.ctx(), "r") })
			},
		)), "r", 0)

		f.drain(e)

		want := []string{"step charge: result", "step cancel: result", "step model: cancelled", "step undo: result"}
		require.ElementsMatch(t, want, f.checkpoints(e, "r"))
	})
}

func TestTerminateInterruptsCompensation(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(awaitBareSignal(c, "go"), flow.Do(c, "undo", func(ctx context.Context) error {
				f.expectNoError(e.Terminate(f.ctx(), "r", "enough"))
				return awaitInterrupt(f, ctx)
			}, interruptible))
		}), "r", 0)
		require.NoError(t, e.Cancel(f.ctx(), "r"))

		f.drain(e)

		require.Equal(t, "enough", f.describe(e, "r").Summary.Outcome)
	})
}

func TestCancelAfterACrashCallsAnInterruptibleStepWithAnEndedContext(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		crashed := newFreezingProcess(f)
		start(f, registerFunc(crashed.Engine, funcOfOneStep(func(context.Context) error { crashed.freeze(); return nil })), "run", 0)
		require.True(t, crashed.drainUntilFrozen(1))
		var causes []error
		e := deployFunc(f, funcOfOneStep(func(ctx context.Context) error {
			causes = append(causes, context.Cause(ctx))
			return ctx.Err()
		}, interruptible))
		require.NoError(t, e.Cancel(f.ctx(), "run"))

		f.drain(e)

		require.Equal(t, []error{flow.ErrCancelled}, causes)
		f.requireStatus(e, "run", "CANCELLED")
	})
}

func TestCancelDoesNotInterruptAStepThatADeployPutBeforeAStoredResult(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		f.drain(startCall(f, steps.order(waitFor("shipped"))))
		e := deployCall(f, inOrder(func(c *flow.Context) error {
			return flow.Do(c, "check", func(ctx context.Context) error { return ctx.Err() }, interruptible)
		}, steps.order(waitFor("shipped"))))
		require.NoError(t, e.Cancel(f.ctx(), "run"))

		f.drain(e)

		require.Equal(t, []string{"charge", "refund"}, steps.all())
	})
}

func TestInterruptedTransactionWritesNothing(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, account := f.engine(flow.Options{}), newTxAccount(f)
		start(f, registerFunc(e, funcOfOneTransaction(func(ctx context.Context) (int, error) {
			err := errors.Join(account.add(ctx, 1), e.Cancel(f.ctx(), "run"))
			_ = awaitInterrupt(f, ctx)
			return 0, err
		}, interruptible)), "run", 0)

		f.drain(e)

		f.requireStatus(e, "run", "CANCELLED")
		account.requireBalance(0)
	})
}

func TestInterruptibleStepsShareOnePoll(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const runs = 10
		e, rec := engineWithRecorder(f, flow.Options{})
		meet, haveBegun := newRendezvous(f, runs)
		w := registerFunc(e, funcOfOneStep(func(ctx context.Context) error { meet(); return awaitInterrupt(f, ctx) }, interruptible))
		for i := range runs {
			start(f, w, fmt.Sprint(i), 0)
		}
		f.run(e)
		awaitClosed(f, haveBegun)

		pollUntil(f, "one command has read all runs", func() bool {
			for _, command := range commandsTo(rec, "find flow_executions") {
				ids, _ := command.Lookup("filter", "_id", "$in").ArrayOK()
				fields, _ := command.Lookup("projection").DocumentOK()
				values, _ := ids.Values()
				if elements, _ := fields.Elements(); len(values) == runs && len(elements) == 1 {
					return true
				}
			}
			return false
		})

		operator := f.engine(flow.Options{})
		for i := range runs {
			require.NoError(t, operator.Cancel(f.ctx(), fmt.Sprint(i)))
		}
		for i := range runs {
			_, err := w.Handle(fmt.Sprint(i)).Result(f.ctx())
			require.ErrorIs(t, err, flow.ErrCancelled)
		}
	})
}

func TestStepIsInterruptedIfItsRunIsDeletedBetweenTwoPolls(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, operator := f.engine(flow.Options{LeaseFor: time.Hour}), f.engine(flow.Options{})
		ended := make(chan struct{})
		start(f, flow.Register(e, "w", funcOfOneStepWithInput(func(ctx context.Context) error {
			defer close(ended)
			assert.NoError(t, operator.Terminate(f.ctx(), "r", ""))
			assert.NoError(t, operator.Delete(f.ctx(), "r"))
			return awaitInterrupt(f, ctx)
		})), "r", 0)
		f.run(e)
		awaitClosed(f, ended)
	})
}
