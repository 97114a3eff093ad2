package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRunsCancelledBeforeAnyEngineStartsHaveNoEffect(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var effects effectLog
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "mail", func(c *flow.Context) error {
			return flow.Do(c, "send", effects.step(c.RunID()), flow.StepOptions{IgnoreCancel: c.RunID() == "0"})
		})
		runs := mongotest.Scale(t, 50, 5)
		for i := range runs {
			start(f, w, fmt.Sprint(i), 0)
			require.NoError(t, e.Cancel(t.Context(), fmt.Sprint(i)))
		}
		f.drain(e)

		require.Equal(t, []string{"0"}, effects.all())
		for i := 1; i < runs; i++ {
			f.requireStatus(e, fmt.Sprint(i), "CANCELLED")
		}
	})
}

func TestCancelReachesAStepThatNoEngineCanHaveBegun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		stopping, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		deploy := func() (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engine(flow.Options{})
			child := registerProcedure(e, "child", func(c *flow.Context) error { return steps.do(c, "child") })
			return e, registerProcedure(e, "w", func(c *flow.Context) error {
				send := func(c *flow.Context) error { return steps.do(c, "send") }
				switch c.RunID() {
				case "shutdown":
					_ = steps.do(c, "prepare", shutDown)
				case "branches":
					return flow.Parallel(c, send, func(c *flow.Context) error { _, err := flow.RunChild(c, child, "c", 0); return err })
				}
				return send(c)
			})
		}
		old, w := deploy()
		start(f, w, "shutdown", 0)
		require.NoError(t, old.Run(stopping))
		for _, id := range []string{"unknown workflow", "branches"} {
			start(f, w, id, 0)
		}
		f.drain(f.engine(flow.Options{}))
		start(f, w, "signalled", 0)
		require.NoError(t, old.Signal(t.Context(), "signalled", "note", nil, ""))

		ids := []string{"shutdown", "unknown workflow", "branches", "signalled"}
		for _, id := range ids {
			require.NoError(t, old.Cancel(t.Context(), id))
		}
		e, _ := deploy()
		f.drain(e)

		require.Equal(t, []string{"prepare"}, steps.all())
		for _, id := range ids {
			f.requireStatus(e, id, "CANCELLED")
		}
	})
}

// In each case the attempt count of an ordinary execution would start at 1 again.
func TestCancelDoesNotHideAStepThatAnEngineHasBegun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	loseEngine := map[string]func(f *fixture, operator *flow.Engine){
		"crash":     func(f *fixture, _ *flow.Engine) { f.clock.Advance(2 * time.Hour) },
		"interrupt": func(f *fixture, operator *flow.Engine) { interrupt(f, operator, "r") },
		"bad deploy after a crash": func(f *fixture, operator *flow.Engine) {
			f.clock.Advance(2 * time.Hour)
			f.drain(operator)
		},
		"bury and requeue": func(f *fixture, operator *flow.Engine) { buryAndRequeue(f, operator.Store(), operator.Store()) },
		"bury without a mark, and requeue": func(f *fixture, operator *flow.Engine) {
			buryAndRequeue(f, ordinaryStoreOfRuns(f), operator.Store())
		},
		"bury, and requeue without a mark": func(f *fixture, operator *flow.Engine) {
			buryAndRequeue(f, operator.Store(), ordinaryStoreOfRuns(f))
		},
	}
	for name, lose := range loseEngine {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				hang, isHanging, _ := newGate(f)
				order := func(c *flow.Context) error {
					if err := errors.Join(flow.Sleep(c, "cool off", time.Minute), steps.do(c, "charge", hang)); err != nil {
						return err
					}
					return errors.Join(awaitBareSignal(c, "shipped"), steps.do(c, "refund"))
				}
				lost := f.engine(flow.Options{LeaseFor: time.Hour, Workers: 1, PollEvery: 10 * time.Millisecond, StopTimeout: time.Millisecond})
				start(f, registerProcedure(lost, "w", order), "r", 0)
				f.drain(lost)
				f.clock.Advance(time.Minute)
				f.run(lost) // it executes the run under the lease of its timer
				f.awaitClosed(isHanging)

				lose(f, f.engine(flow.Options{}))
				e := f.engine(flow.Options{})
				registerProcedure(e, "w", order)
				require.NoError(t, e.Cancel(f.ctx(), "r"))
				f.clock.RunUntilIdle(t, e)

				require.Equal(t, []string{"charge", "charge", "refund"}, steps.all())
			})
		})
	}
}

// buryAndRequeue lets the lease of the run "r" expire, and resets the attempt count of its wake event.
func buryAndRequeue(f *fixture, burying, requeuing *mongostore.Store) {
	f.clock.Advance(2 * time.Hour)
	stored, err := burying.Inspect(f.ctx(), "r")
	require.NoError(f.t, err)
	require.NoError(f.t, burying.Bury(f.ctx(), stored.Outbox[0], errors.New("crashes")))
	requeued, err := requeuing.Requeue(f.ctx(), stored.Outbox[0])
	require.NoError(f.t, err)
	require.Equal(f.t, 1, requeued)
}

// ordinaryStoreOfRuns opens the runs without an engine. Such a store does not mark an event as buried.
func ordinaryStoreOfRuns(f *fixture) *mongostore.Store {
	store, err := mongostore.New(f.client, mongostore.Config{Database: f.db, Prefix: "flow_", Clock: f.clock})
	require.NoError(f.t, err)
	f.t.Cleanup(func() { require.NoError(f.t, store.Close(context.Background())) })
	return store
}

// The late claim has read the wake event before its first attempt, and finds no lease when it writes.
func TestCancelDoesNotHideAStepThatWasBegunAndRequeuedDuringAClaim(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		hang, isHanging, _ := newGate(f)
		order := func(c *flow.Context) error {
			if err := steps.do(c, "charge", hang); err != nil {
				return err
			}
			return errors.Join(awaitBareSignal(c, "shipped"), steps.do(c, "refund"))
		}
		proxy := mongotest.NewProxy(t, f.server.Addr(t))
		client := mongotest.Connect(t, proxy.URI(), mongotest.Through(proxy))
		late := f.engineOn(client, mongostore.Config{Clock: f.clock, OpTimeout: mongotest.Timeout}, flow.Options{})
		registerProcedure(late, "w", order)
		f.drain(late)
		operator := f.engine(flow.Options{})
		lost := f.engine(flow.Options{LeaseFor: time.Hour, Workers: 1, PollEvery: 10 * time.Millisecond, StopTimeout: time.Millisecond})
		start(f, registerProcedure(lost, "w", order), "r", 0)
		var isHeld atomic.Bool
		hasRead, release, drained := make(chan struct{}), make(chan struct{}), make(chan error, 1)
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if m.Command != "find" || !strings.Contains(string(m.Reply), "wake") || isHeld.Swap(true) {
				return mongotest.Pass
			}
			close(hasRead)
			return mongotest.Hold(release)
		})
		go func() { _, err := late.Drain(f.ctx()); drained <- err }()
		f.awaitClosed(hasRead)

		f.run(lost)
		f.awaitClosed(isHanging)
		interrupt(f, operator, "r")
		stored, err := operator.Store().Inspect(f.ctx(), "r")
		require.NoError(t, err)
		require.NoError(t, operator.Store().Bury(f.ctx(), stored.Outbox[0], errors.New("hangs")))
		require.NoError(t, operator.Resume(f.ctx(), "r"))
		require.NoError(t, operator.Cancel(f.ctx(), "r"))
		close(release)
		require.NoError(t, <-drained)
		f.drain(late)

		require.Equal(t, []string{"charge", "charge", "refund"}, steps.all())
	})
}

func TestCancelDoesNotHideAStepThatAShutdownCutOff(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, cutsCommit := range []bool{false, true} {
		t.Run(fmt.Sprint("commit fails: ", cutsCommit), func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				old, proxy := engineBehindProxy(f, flow.Options{StopTimeout: time.Millisecond})
				stopping, shutDown := context.WithCancel(f.ctx())
				defer shutDown()
				start(f, registerFunc(old, funcOfOneStep(func(ctx context.Context) error {
					proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
						if cutsCommit && strings.Contains(string(m.Request), `"generation"`) {
							return mongotest.Cut
						}
						return mongotest.Pass
					})
					shutDown()
					<-ctx.Done()
					return ctx.Err()
				})), "run", 0)
				require.NoError(t, old.Run(stopping))

				e := deployFunc(f, funcOfOneStep(failTimes(0)))
				require.NoError(t, e.Cancel(f.ctx(), "run"))
				f.clock.RunUntilIdle(t, e)

				requireOnlyCheckpoint(f, e, "result", 1)
			})
		})
	}
}

func TestCancelledRunStoresItsErrorOnce(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			err := flow.ForEach(c, make([]int, 21), 21, func(c *flow.Context, i, _ int) error {
				if i == 20 {
					return mongostore.Permanent(errors.New("out of stock"))
				}
				return flow.Sleep(c, fmt.Sprint(i), time.Hour)
			})
			return 0, fmt.Errorf("import: %w", err)
		})
		f.drain(e)
		require.NoError(t, e.Cancel(t.Context(), "run"))
		f.drain(e)

		require.Equal(t, "import: flow: cancelled\nout of stock", f.describe(e, "run").Summary.Outcome)
	})
}

func TestCancelDoesNotHideAStepOfARunWithoutCleanVersion(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, funcOfOneStep(failTimes(0)))
		patchSnapshot(f, e, "run", func(fields map[string]any) { delete(fields, "clean_version") })
		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.drain(e)

		requireOnlyCheckpoint(f, e, "result", 1)
	})
}

func TestCancelStopsRepeatableStepsThatNoProcessHasBegun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := withHeldQueue(f.engine(flow.Options{}))
		cancelling := steps.repeatable("b", cancelAndAge(f, e, "r"))
		start(f, registerProcedure(e, "w", inOrder(steps.repeatable("a"), cancelling, steps.repeatable("c"))), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "CANCELLED")
		require.Equal(t, append(resultsOf("ab"), "step c: cancelled"), f.checkpoints(e, "r"))
	})
}

func TestCancelAfterACrashEndsTheFirstStepThatNoProcessCanHaveBegun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	var steps stepJournal
	flaky := func(c *flow.Context) error { // fails once per run
		return flow.Do(c, "a", func(ctx context.Context) error {
			if key := flow.IdempotencyKey(ctx); !slices.Contains(steps.all(), key) {
				steps.add(key)
				return errors.New("outage")
			}
			return nil
		}, flow.StepOptions{MayRepeatAfterCrash: true, IgnoreCancel: true})
	}
	for name, tt := range map[string]struct {
		fn                  call
		finished, cancelled string
	}{
		"ordinary step":    {inOrder(steps.repeatables("abc"), steps.step("d")), "abc", "d"},
		"long series":      {steps.repeatables("abcdefghijkl"), "abcdefghij", "k"},
		"after a backoff":  {inOrder(flaky, steps.repeatables("bc"), steps.step("d")), "abc", "d"},
		"into a branch":    {inOrder(steps.repeatable("a"), inParallel(steps.repeatables("bc")), steps.step("d")), "abc", "d"},
		"out of branches":  {inOrder(inParallel(steps.repeatables("ab"), inOrder()), steps.repeatable("c"), steps.step("d")), "abc", "d"},
		"series of groups": {inOrder(inParallel(steps.repeatables("abcde")), inParallel(steps.repeatables("fghijkl"))), "abcdefghij", "k"},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				crashWithAQueue(f, new(stepJournal))
				e := engineWith(f, tt.fn)
				require.NoError(t, e.Cancel(t.Context(), "r"))
				f.clock.RunUntilIdle(t, e)

				require.Equal(t, append(resultsOf(tt.finished), "step "+tt.cancelled+": cancelled"), f.checkpoints(e, "r"))
			})
		})
	}
}

func TestCancelIsPromptOnceTheRunHasCaughtUpWithACrashedProcess(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		crashWithAQueue(f, new(stepJournal))
		e := withHeldQueue(f.engine(flow.Options{}))
		cancelling := steps.repeatable("l", cancelAndAge(f, e, "r"))
		registerProcedure(e, "w", inOrder(steps.repeatables("abcdefghijk"), cancelling, steps.repeatable("m")))
		f.drain(e)

		require.Equal(t, append(resultsOf("abcdefghijkl"), "step m: cancelled"), f.checkpoints(e, "r"))
	})
}

func TestCancelRepeatsAnOrdinaryStepThatACrashedProcessBeganAfterItsQueue(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		p := newFreezingProcess(f)
		charge := func(c *flow.Context) error { return steps.do(c, "c", p.freeze) }
		start(f, registerProcedure(withHeldQueue(p.Engine), "w", inOrder(steps.repeatables("ab"), charge)), "r", 0)
		require.True(t, p.drainUntilFrozen(1))
		e := engineWith(f, inOrder(steps.repeatables("ab"), steps.step("c"), steps.step("d")))
		require.NoError(t, e.Cancel(t.Context(), "r"))
		f.drain(e)

		require.Equal(t, append(resultsOf("abc"), "step d: cancelled"), f.checkpoints(e, "r"))
	})
}

func TestCancellationAfterABackoffRemembersTheCrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var attempts atomic.Int32
		failsWhenRepeated := func(c *flow.Context) error {
			return flow.Do(c, "a", func(context.Context) error {
				if attempts.Add(1) == 2 {
					return mongostore.RetryAfter(time.Second, errors.New("outage"))
				}
				return nil
			}, mayRepeat)
		}
		crashing := newFreezingProcess(f)
		untilCrash := inOrder(failsWhenRepeated, steps.repeatable("b", crashing.freeze))
		start(f, registerProcedure(withHeldQueue(crashing.Engine), "w", untilCrash), "r", 0)
		require.True(t, crashing.drainUntilFrozen(1))
		e := engineWith(f, inOrder(failsWhenRepeated, steps.repeatable("b")))
		f.drain(e)
		f.requireStatus(e, "r", "RETRYING")

		f.clock.Advance(2 * time.Second)
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.clock.RunUntilIdle(t, e)

		require.Contains(t, f.checkpoints(e, "r"), "step b: result")
	})
}
