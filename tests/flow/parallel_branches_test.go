package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// awaitPending waits until a run that is being executed has stored a pending call.
func awaitPending(f *fixture, e *flow.Engine, id, name string) {
	pollUntil(f, name+" is pending", func() bool {
		pending := f.describe(e, id).Pending
		return len(pending) > 0 && pending[0].Name == name
	})
}

func TestWaitingBranchContinuesWhileASiblingWorks(t *testing.T) {
	for name, test := range map[string]struct {
		pending string
		wait    func(*flow.Context, *flow.Workflow[int, int]) error
		end     func(*fixture, *flow.Engine) error
	}{
		"timeout": {
			"signal n#1", func(c *flow.Context, _ *flow.Workflow[int, int]) error {
				_, err := waitForNumber(time.Second)(c)
				return err
			},
			func(f *fixture, _ *flow.Engine) error { f.clock.Advance(time.Second); return nil },
		},
		"signal": {
			"signal go#1", func(c *flow.Context, _ *flow.Workflow[int, int]) error { return awaitBareSignal(c, "go") },
			func(f *fixture, e *flow.Engine) error { return e.Signal(f.ctx(), "r", "go", nil, "") },
		},
		"child": {
			"child c", func(c *flow.Context, w *flow.Workflow[int, int]) error {
				_, err := flow.RunChild(c, w, "c", 0)
				return err
			},
			func(f *fixture, e *flow.Engine) error { return e.Signal(f.ctx(), "c", "go", nil, "") },
		},
		"cancelled backoff": {
			"step flaky", func(c *flow.Context, _ *flow.Workflow[int, int]) error { return flow.Do(c, "flaky", failTimes(1)) },
			func(f *fixture, e *flow.Engine) error { return e.Cancel(f.ctx(), "r") },
		},
		"resumed backoff": {
			"step flaky", func(c *flow.Context, _ *flow.Workflow[int, int]) error { return flow.Do(c, "flaky", failTimes(1)) },
			func(f *fixture, e *flow.Engine) error { return e.Resume(f.ctx(), "r") },
		},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				work, isWorking, finish := newGate(f)
				e := f.engine(flow.Options{Step: flow.StepOptions{Backoff: constantBackoff(time.Hour)}})
				*internalsOf(e).TimeSlice = 100 * time.Millisecond // the slow step outlasts it
				child := registerProcedure(e, "child", waitFor("go"))
				run := start(f, registerProcedure(e, "w", inParallel(
					func(c *flow.Context) error { return steps.do(c, "slow", work) },
					func(c *flow.Context) error {
						awaitClosed(f, isWorking)
						_ = test.wait(c, child)
						return steps.do(c, "next", finish)
					},
				)), "r", 0)
				f.run(e)
				awaitPending(f, e, "r", test.pending)

				require.NoError(t, test.end(f, f.engine(flow.Options{})))

				result(f, run)
				require.Equal(t, []string{"slow", "next"}, steps.all())
			})
		})
	}
}

func TestTimeoutInRealTimeFiresWhileASiblingWorks(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		work, _, finish := newGate(f)
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
		run := start(f, registerProcedure(e, "w", inParallel(
			func(c *flow.Context) error { return steps.do(c, "slow", work) },
			inOrder(sleepFor("short", 50*time.Millisecond), func(c *flow.Context) error { return steps.do(c, "next", finish) }),
		)), "r", 0)
		f.run(e)

		result(f, run)
	})
}

func TestPauseAndLabelsTakeEffectInsideForEach(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var isLast atomic.Bool
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
		*internalsOf(e).TimeSlice = 100 * time.Millisecond
		errLast := errors.New("the test has ended")
		run := start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			c.SetLabel("stage", "copying")
			return flow.ForEach(c, make([]int, 1_000_000), 5, func(c *flow.Context, i, _ int) error {
				return flow.Do(c, fmt.Sprint(i), func(context.Context) error {
					if time.Sleep(20 * time.Millisecond); isLast.Load() {
						return mongostore.Permanent(errLast)
					}
					return nil
				})
			})
		}), "r", 0)
		f.run(e)
		inspect := func() *mongostore.Inspection {
			stored, err := e.Store().Inspect(f.ctx(), "r")
			require.NoError(t, err)
			return stored
		}
		pollUntil(f, "the label is stored", func() bool { return inspect().Summary.Labels()["stage"] == "copying" })

		_, err := e.Store().Pause(f.ctx(), "r")
		require.NoError(t, err)
		pollUntil(f, "the engine has stopped the run", func() bool { return inspect().LeasedUntil.IsZero() })

		isLast.Store(true)
		_, err = e.Store().Resume(f.ctx(), "r")
		require.NoError(t, err)
		_, err = run.Result(f.ctx())
		require.ErrorContains(t, err, errLast.Error())
	})
}

func TestWaitingBranchReleasesALockThatItsSiblingNeeds(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := startCall(f, func(c *flow.Context) error {
			var mu sync.Mutex
			return flow.ForEach(c, []string{"a", "b", "c", "d"}, 4, func(c *flow.Context, _ int, name string) error {
				mu.Lock()
				defer mu.Unlock()
				if name > "b" {
					return flow.Do(c, name, failTimes(1), flow.StepOptions{Backoff: constantBackoff(time.Hour)})
				}
				return flow.Sleep(c, name, time.Hour)
			})
		})
		f.drain(e)

		require.Equal(t, "sleep a, sleep b, step c, step d", f.describe(e, "run").Summary.ActivePath)
	})
}

func TestBranchContinuesAfterACrashWhileASiblingWorks(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		crashed := newFreezingProcess(f)
		start(f, registerProcedure(crashed.Engine, "w", func(c *flow.Context) error { return steps.do(c, "slow", crashed.freeze) }), "r", 0)
		require.True(t, crashed.drainUntilFrozen(1))
		work, isWorking, finish := newGate(f)
		e := f.engine(flow.Options{})
		registerProcedure(e, "w", inParallel(
			func(c *flow.Context) error { return steps.do(c, "slow", work) },
			func(c *flow.Context) error {
				awaitClosed(f, isWorking)
				return errors.Join(steps.do(c, "first"), steps.do(c, "second", finish))
			},
		))

		f.drain(e)

		f.requireStatus(e, "r", "DONE")
	})
}

func TestWaitingBranchReleasesALockThatAStuckStepNeeds(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{StuckAfter: 100 * time.Millisecond})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			released := make(chan struct{})
			return flow.Parallel(c,
				func(c *flow.Context) error {
					defer close(released)
					return flow.Sleep(c, "nap", time.Hour)
				},
				func(c *flow.Context) error {
					return new(stepJournal).do(c, "work", func() { awaitClosed(f, released) })
				},
			)
		}), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "WAITING")
	})
}

func TestTransactionThatSignalsItsOwnRunDoesNotDeadlockWithASave(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var isLocked atomic.Bool
		isSaving := make(chan struct{})
		noteSave := sync.OnceFunc(func() { close(isSaving) })
		e := f.engineOn(clientWithCommandHook(f, "update flow_executions", func() {
			if isLocked.Load() {
				noteSave()
			}
		}), mongostore.Config{Clock: f.clock}, flow.Options{LeaseFor: time.Hour})
		*internalsOf(e).TimeSlice = 100 * time.Millisecond
		lock, hasLocked, proceed := newGate(f)
		start(f, registerProcedure(e, "w", inParallel(
			func(c *flow.Context) error {
				_, err := flow.Transaction(c, "signal", func(ctx context.Context) (int, error) {
					err := e.Signal(ctx, "r", "go", nil, "")
					isLocked.Store(true)
					lock()
					awaitClosed(f, isSaving)
					return 0, err
				})
				return err
			},
			func(c *flow.Context) error {
				awaitClosed(f, hasLocked)
				c.SetLabel("stage", "waiting")
				proceed()
				return awaitBareSignal(c, "go")
			},
		)), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
	})
}

// The first branch shows when the engine has stopped the waiting branches, because of the stuck step.
func TestBranchesContinueAfterASiblingWasStuck(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, test := range map[string]struct {
		wait       call
		staysStuck bool
	}{
		"backoff": {func() call {
			flaky := failTimes(1)
			return func(c *flow.Context) error { return flow.Do(c, "flaky", flaky) }
		}(), true},
		"sleep":  {sleepFor("short", time.Second), false},
		"signal": {waitFor("go"), false},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e := f.engine(flow.Options{StuckAfter: 100 * time.Millisecond, Step: flow.StepOptions{Backoff: constantBackoff(time.Second)}})
				*internalsOf(e).TimeSlice = 100 * time.Millisecond
				released, continued := make(chan struct{}), make(chan struct{})
				release := sync.OnceFunc(func() { close(released) })
				work := func(context.Context) error {
					if awaitClosed(f, released); test.staysStuck {
						awaitClosed(f, continued)
					}
					return nil
				}
				start(f, registerProcedure(e, "w", inParallel(
					func(c *flow.Context) error { defer release(); return awaitBareSignal(c, "never") },
					inOrder(test.wait, func(c *flow.Context) error { return new(stepJournal).do(c, "next", func() { close(continued) }) }),
					func(c *flow.Context) error {
						return flow.ForEach(c, make([]struct{}, 1<<30), 2, func(c *flow.Context, i int, _ struct{}) error {
							return flow.Do(c, fmt.Sprint(i), work)
						})
					},
				)), "r", 0)
				stop := f.run(e)
				defer stop()
				awaitClosed(f, released)
				pollUntil(f, "both branches wait", func() bool { return len(f.describe(e, "r").Pending) == 2 })

				if f.clock.Advance(time.Second); name == "signal" {
					require.NoError(t, e.Signal(f.ctx(), "r", "go", nil, ""))
				}

				awaitClosed(f, continued)
			})
		})
	}
}

// If the activation ended for the sibling's timer, a sibling that polls would keep the branch from its step forever.
func TestBranchThatComputesForLongReachesItsStep(t *testing.T) {
	mongotest.SkipIfShort(t, "waits five seconds for the engine to stop the sibling")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		released := make(chan struct{})
		release := sync.OnceFunc(func() { close(released) })
		compute := sync.OnceFunc(func() {
			awaitClosed(f, released)
			f.clock.Advance(time.Second)
			time.Sleep(1500 * time.Millisecond) // lets the engine notice the timer
		})
		f.drain(startCall(f, inParallel(
			func(c *flow.Context) error { defer release(); return flow.Sleep(c, "nap", time.Second) },
			func(c *flow.Context) error { steps.add("compute"); compute(); return steps.do(c, "upload") },
		)))

		require.Equal(t, []string{"compute", "upload"}, steps.all()[:2])
	})
}
