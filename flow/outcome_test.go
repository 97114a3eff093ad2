package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestContinueAsNewStartsOverWithoutCheckpoints(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		keys := map[string]int{}
		e := f.engine(flow.Options{})
		began := f.clock.Now()
		run := start(f, flow.Register(e, "loop", func(c *flow.Context, n int) (int, error) {
			c.SetLabel(fmt.Sprint("round", n), "seen")
			err := flow.Do(c, "work", func(ctx context.Context) error { keys[flow.IdempotencyKey(ctx)]++; return nil })
			if err = errors.Join(err, flow.Sleep(c, "pause", time.Hour)); err != nil || n == 2 {
				return n, err
			}
			return 0, fmt.Errorf("next round: %w", flow.ContinueAsNew(n+1))
		}), "r", 0)
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, 2, result(f, run))
		require.Len(t, keys, 3)
		require.Equal(t, 3*time.Hour, f.clock.Now().Sub(began))
		require.Equal(t, 2, countStoredCheckpoints(f, "r"))
		require.Len(t, f.describe(e, "r").Summary.Labels(), 3)
	})
}

// registerSignalCollector registers a workflow that takes one signal in each generation, and returns five.
func registerSignalCollector(e *flow.Engine, afterSignal func(n int)) *flow.Workflow[[]int, []int] {
	return flow.Register(e, "collect", func(c *flow.Context, got []int) ([]int, error) {
		n, err := flow.WaitForSignal[int](c, "n", 0)
		if err != nil {
			return nil, err
		}
		n, err = flow.Step(c, "copy", func(context.Context) (int, error) { afterSignal(n); return n, nil })
		if got = append(got, n); err != nil || len(got) == 5 {
			return got, err
		}
		return nil, flow.ContinueAsNew(got)
	})
}

func TestContinueAsNewKeepsSignalsInFlightAcrossACrashBeforeItsCleanup(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		send := func(n int) { assert.NoError(t, e.Signal(f.ctx(), "r", "n", n, fmt.Sprint(n))) }
		var crashed *freezingProcess
		crashed = newFreezingProcessOn(f, clientWithCommandHook(f, "delete flow_checkpoints", func() { crashed.freeze() }), 1)
		registerSignalCollector(crashed.Engine, func(int) { send(3) }) // makes the commit conflict
		run := start(f, registerSignalCollector(e, func(int) {}), "r", nil)
		send(1)
		send(2)
		require.True(t, crashed.drainUntilFrozen(1))

		send(1) // a duplicate of a signal of the previous generation
		send(4)
		f.drain(e)
		require.Zero(t, countStoredCheckpoints(f, "r"))
		send(5)
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, []int{1, 2, 3, 4, 5}, result(f, run))
		require.Zero(t, f.describe(e, "r").UnreadSignals)
	})
}

// The relay delivers the new generation's event under the same lease, and has a cached copy of the run.
func TestActivationSeesChangesSinceThePreviousOneUnderItsLease(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		sender := f.engine(flow.Options{})
		afterCommit := sync.OnceFunc(func() { assert.NoError(t, sender.Signal(f.ctx(), "r", "s", "in time", "")) })
		var commitID atomic.Int64
		monitor := &event.CommandMonitor{
			Started: func(_ context.Context, e *event.CommandStartedEvent) {
				if bytes.Contains(e.Command, []byte(`"restarts":1`)) {
					commitID.CompareAndSwap(0, e.RequestID)
				}
			},
			Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
				if e.RequestID == commitID.Load() {
					afterCommit()
				}
			},
		}
		e := f.engineOn(f.server.Client(t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, flow.Options{Workers: 1})
		run := start(f, flow.Register(e, "w", func(c *flow.Context, isFirst bool) (string, error) {
			if isFirst {
				return "", errors.Join(new(stepJournal).do(c, "work"), flow.ContinueAsNew(false))
			}
			return flow.WaitForSignal[string](c, "s", -1)
		}), "r", true)
		f.drain(e)

		require.Equal(t, "in time", result(f, run))
	})
}

func TestContinueAsNewBeginsNoStepOfACancelledRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, isFirst bool) (int, error) {
			if !isFirst {
				return 0, steps.do(c, "second round of "+c.RunID())
			}
			err := new(stepJournal).do(c, "work", func() { assert.NoError(t, e.Cancel(f.ctx(), c.RunID())) })
			if c.RunID() == "delivered" {
				assert.ErrorIs(t, awaitBareSignal(c, "never"), flow.ErrCancelled) //nolint:testifylint // not in the test's goroutine
			}
			return 0, errors.Join(err, flow.ContinueAsNew(false))
		})
		start(f, w, "delivered", true)
		start(f, w, "undelivered", true)
		f.drain(e)

		f.requireStatus(e, "delivered", "CANCELLED")
		f.requireStatus(e, "undelivered", "CANCELLED")
		require.Empty(t, steps.all())
		require.Equal(t, []string{"step work: result", "signal never#1: cancelled"}, f.checkpoints(e, "delivered"))
		require.Equal(t, []string{"step second round of undelivered: cancelled"}, f.checkpoints(e, "undelivered"))
	})
}

func TestContinueAsNewWithAnInvalidInputBlocksTheRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		for id, in := range map[string]any{"wrong type": "text", "not encodable": make(chan int)} {
			start(f, registerProcedure(e, id, func(c *flow.Context) error {
				return errors.Join(new(stepJournal).do(c, "work"), flow.ContinueAsNew(in))
			}), id, 0)
			f.drain(e)

			f.requireStatus(e, id, "RETRYING")
			require.Contains(t, f.describe(e, id).Summary.Outcome, "ContinueAsNew")
			require.Equal(t, []string{"step work: result"}, f.checkpoints(e, id))
			require.Equal(t, 1, f.describe(e, id).Checkpoints[0].Attempts)
		}
		requireBlockedBy(f, e, "wrong type", "in: cannot be decoded into int")
	})
}

func TestContinueAsNewOfOneBranchDoesNotSwallowTheCancelOfAnother(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, flow.Register(e, "w", func(c *flow.Context, n int) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error { return flow.Sleep(c, "at least a day", 24*time.Hour) },
				func(c *flow.Context) error {
					if _, err := flow.WaitForSignal[int](c, "next", 0); err != nil {
						return err
					}
					return flow.ContinueAsNew(n + 1)
				})
		}), "r", 0)
		require.NoError(t, e.Signal(f.ctx(), "r", "next", 1, ""))
		f.drain(e)
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.drain(e)
		f.requireStatus(e, "r", "CANCELLED")
	})
}

func TestContinueAsNewDoesNotEndACancellationThatTheFunctionHasDropped(t *testing.T) {
	rewindVariants(t, map[string]call{
		"step": new(stepJournal).step("remind"),
		"Map": func(c *flow.Context) error {
			_, err := mapOver(c, 3, 1, func(c *flow.Context, i int) error {
				return flow.Do(c, fmt.Sprint(i), func(context.Context) error { return nil }, flow.StepOptions{IgnoreCancel: true})
			})
			return err
		},
	}, func(t *testing.T, s *rewindSaga, remind call) {
		s.deploy(func(c *flow.Context) error { _ = remind(c); return nil }, s.step("bill"), sleepFor("month", time.Hour), continueAsNew)
		start(s.fixture, s.w, "r", 0)
		s.cancel()

		s.clock.RunUntilIdle(t, s.e)

		s.requireOutcome("CANCELLED", "bill")
	})
}
