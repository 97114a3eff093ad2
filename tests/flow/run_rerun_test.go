package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var rerun = flow.StartOptions{Rerun: true}

func signalWithStart[Out any](f *fixture, w *flow.Workflow[int, Out], item string) *flow.Handle[Out] {
	h, err := w.SignalWithStart(f.ctx(), "r", 0, "item", item, item)
	f.expectNoError(err)
	return h
}

func TestRerunReplacesOnlyAFinishedRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var keys stepJournal
		e := f.engine(flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, in int) (int, error) {
			_ = flow.Do(c, "step", func(ctx context.Context) error { keys.add(flow.IdempotencyKey(ctx)); return nil })
			return in, awaitBareSignal(c, "go")
		})
		startAs := func(in int, label string) *flow.Handle[int] {
			h, err := w.Start(f.ctx(), "r", in, flow.StartOptions{Rerun: true, Labels: map[string]string{label: "set"}})
			require.NoError(t, err)
			return h
		}
		first := startAs(1, "first")
		startAs(2, "ignored")
		for _, key := range []string{"used", "unread"} {
			require.NoError(t, e.Signal(f.ctx(), "r", "go", 1, key))
		}
		f.drain(e)
		require.Equal(t, 1, result(f, first))

		third := startAs(3, "third")
		require.NoError(t, e.Signal(f.ctx(), "r", "go", 1, "used"))
		f.drain(e)

		requireWaitsFor(f, e, "r", "signal go#1")
		require.Zero(t, f.describe(e, "r").Summary.FinishedAt)
		require.Equal(t, 1, countStoredCheckpoints(f, "r"))
		require.Empty(t, idsWithLabel(f, e, "first", "set"))
		require.Equal(t, []string{"r"}, idsWithLabel(f, e, "third", "set"))
		require.Len(t, slices.Compact(keys.all()), 2)
		require.NoError(t, e.Signal(f.ctx(), "r", "go", 1, ""))
		f.drain(e)
		require.Equal(t, 3, result(f, third))
	})
}

func TestConcurrentRerunsStartOneRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", steps.step("work"))
		for round := range 2 {
			var callers sync.WaitGroup
			for range 8 {
				callers.Go(func() { _, err := w.Start(f.ctx(), "r", 0, rerun); assert.NoError(t, err) })
			}
			callers.Wait()
			f.drain(e)
			require.Len(t, steps.all(), round+1)
		}
	})
}

func TestRerunRejectsChildrenAndRunsOfOtherWorkflows(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := flow.Register(e, "child", func(*flow.Context, int) (int, error) { return 0, nil })
		start(f, registerProcedure(e, "parent", awaitsChild(w, "child")), "parent", 0)
		f.drain(e)

		_, err := w.Start(f.ctx(), "child", 0, rerun)
		requireInvalidField(t, err, "id")
		_, err = w.SignalWithStart(f.ctx(), "child", 0, "go", 1, "")
		requireInvalidField(t, err, "id")
		_, err = w.Start(f.ctx(), "parent", 0, rerun)
		require.ErrorIs(t, err, mongostore.ErrExists)
		_, err = w.SignalWithStart(f.ctx(), "parent", 0, "go", 1, "")
		require.ErrorIs(t, err, mongostore.ErrExists)
		f.requireStatus(e, "parent", "DONE")
	})
}

func TestLimitHoldsWhenATerminatedRunIsRerunDuringItsStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var running overlap
		pass, reached, open := newGate(f)
		e, opts := f.engine(concurrencyOf(1)), flow.StartOptions{Rerun: true, Ticket: flow.Ticket{Limit: "l"}}
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			return new(stepJournal).do(c, "work", func() { defer running.enter()(); pass() })
		})
		startWith(f, w, "r", opts)
		f.run(e)
		awaitClosed(f, reached)
		other := enqueue(f, w, "other", "", 0)

		require.NoError(t, e.Terminate(f.ctx(), "r", ""))
		again := startWith(f, w, "r", opts)

		require.Len(t, snapshotFields(f, e, "r")["tickets"], 1)
		open()
		result(f, again)
		result(f, other)
		require.Equal(t, 1, running.highest())
	})
}

func TestSignalThatArrivesDuringTheLastStepIsHandled(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var handled stepJournal
		e := f.engine(flow.Options{})
		var w *flow.Workflow[int, string]
		w = registerFunc(e, func(c *flow.Context) (string, error) {
			item, err := flow.WaitForSignal[string](c, "item", 0)
			return item, errors.Join(err, handled.do(c, item, func() {
				if item == "a" {
					signalWithStart(f, w, "b")
					signalWithStart(f, w, "c")
				}
			}))
		})
		run := signalWithStart(f, w, "a")
		f.drain(e)
		require.Equal(t, "c", result(f, run))

		signalWithStart(f, w, "a")
		f.requireStatus(e, "r", "DONE")
		run = signalWithStart(f, w, "d")
		f.drain(e)

		require.Equal(t, "d", result(f, run))
		require.Equal(t, []string{"a", "b", "c", "d"}, handled.all())
	})
}

func TestFunctionThatNeverReadsTheSignalDoesNotLoop(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", steps.step("work"))
		signalWithStart(f, w, "a")
		f.drain(e)
		require.Len(t, steps.all(), 1)

		signalWithStart(f, w, "b")
		signalWithStart(f, w, "c") // arrives during the run, and so causes one more
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.Len(t, steps.all(), 3)
		require.Equal(t, 1, f.describe(e, "r").UnreadSignals, "b has ended with its run, as a did")
	})
}

func TestUnreadSignalsAfterARunHasFailedOrWasStopped(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, test := range map[string]struct {
		stop func(*fixture, *flow.Engine) error
		want []string
	}{
		"failure": {func(f *fixture, e *flow.Engine) error { return e.Signal(f.ctx(), "r", "fails", true, "") }, []string{"a", "b"}},
		"Cancel":  {func(f *fixture, e *flow.Engine) error { return e.Cancel(f.ctx(), "r") }, []string{"b"}},
		"Cancel of an earlier release": {func(f *fixture, e *flow.Engine) error {
			patchSnapshot(f, e, "r", func(fields map[string]any) { fields["cancel"] = true })
			return nil
		}, []string{"b"}},
		"Terminate": {func(f *fixture, e *flow.Engine) error { return e.Terminate(f.ctx(), "r", "") }, []string{"b"}},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var handled stepJournal
				e := f.engine(flow.Options{})
				w := registerProcedure(e, "w", func(c *flow.Context) error {
					if fails, err := flow.WaitForSignal[bool](c, "fails", time.Minute); fails {
						return errors.New("declined")
					} else if !errors.Is(err, flow.ErrTimeout) {
						return err
					}
					item, _ := flow.WaitForSignal[string](c, "item", 0)
					return handled.do(c, item)
				})
				signalWithStart(f, w, "a")
				f.drain(e)
				require.NoError(t, test.stop(f, e))
				f.clock.RunUntilIdle(t, e)
				require.Empty(t, handled.all())

				signalWithStart(f, w, "b")
				f.clock.RunUntilIdle(t, e)

				require.Equal(t, test.want, handled.all())
			})
		})
	}
}

func TestSignalThatArrivesDuringCompensationStartsTheRunOver(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) (string, error) {
			item, err := flow.WaitForSignal[string](c, "item", 0)
			return item, errors.Join(err, flow.Sleep(c, "last", time.Minute))
		})
		startWith(f, w, "r", inAnHour)
		f.clock.RunFor(t, time.Hour, e)

		run := signalWithStart(f, w, "a")
		f.clock.RunFor(t, time.Minute, e)

		require.WithinDuration(t, f.clock.Now().Add(time.Hour), deadlineOf(f, e, "r"), 0)
		f.clock.RunUntilIdle(t, e)
		require.Equal(t, "a", result(f, run))
	})
}

func TestSignalWithStartJoinsATransaction(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, errAbort := f.engine(flow.Options{}), errors.New("abort")
		w := registerFunc(e, func(c *flow.Context) (string, error) { return flow.WaitForSignal[string](c, "item", 0) })
		send := func(item string, outcome error) error {
			return inUserTransaction(f, func(ctx context.Context) error {
				if _, err := w.SignalWithStart(ctx, "r", 0, "item", item, ""); err != nil {
					return err
				}
				return outcome
			})
		}
		for _, item := range []string{"starts", "reruns"} {
			before := countStoredCheckpoints(f, "r")
			require.ErrorIs(t, send("aborted", errAbort), errAbort)
			require.Equal(t, before, countStoredCheckpoints(f, "r"))
			require.NoError(t, send(item, nil))
			f.drain(e)
			require.Equal(t, item, result(f, w.Handle("r")))
		}
	})
}

func TestDebouncingRunHandlesEachSignalOfFourProcessesOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		processes, callsEach := 4, 250
		var handled, batches stepJournal
		var want []string
		var senders sync.WaitGroup
		var w intWorkflow
		for p := range processes {
			e := f.engineOn(f.client, mongostore.Config{}, flow.Options{})
			own := registerProcedure(e, "debounce", func(c *flow.Context) error {
				var items []string
				for len(items) < 40 {
					item, err := flow.WaitForSignal[string](c, "item", 2*time.Millisecond)
					if err != nil {
						break
					}
					items = append(items, item)
				}
				return batches.do(c, "handle", func() {
					for _, item := range items {
						handled.add(item)
					}
				})
			})
			w = own
			f.run(e)
			var items []string
			for i := range callsEach {
				items = append(items, fmt.Sprint(p, "/", i))
			}
			want = append(want, items...)
			senders.Go(func() {
				for _, item := range items {
					signalWithStart(f, own, item)
				}
			})
		}
		senders.Wait()

		result(f, w.Handle("r"))

		require.Equal(t, slices.Sorted(slices.Values(want)), slices.Sorted(slices.Values(handled.all())))
		t.Logf("%d signals in %d batches", len(want), len(batches.all()))
	})
}

func collectItems(c *flow.Context) (items []string, _ error) {
	for {
		item, err := flow.WaitForSignal[string](c, "item", time.Minute)
		if errors.Is(err, flow.ErrTimeout) {
			return items, nil
		} else if err != nil {
			return nil, err
		}
		items = append(items, item)
	}
}

func failsWhile(isDown *atomic.Bool) func(context.Context) error {
	return func(context.Context) error {
		if isDown.Load() {
			return mongostore.Permanent(errors.New("down"))
		}
		return nil
	}
}

func TestSignalWithStartAfterCancelIsHandled(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			items, err := collectItems(c)
			if err != nil {
				return err
			}
			return steps.do(c, fmt.Sprint(items))
		})
		signalWithStart(f, w, "a")
		f.drain(e)
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		signalWithStart(f, w, "b")
		f.clock.RunUntilIdle(t, e)
		require.Equal(t, []string{"[b]"}, steps.all(), "%s %v", f.describe(e, "r").Summary.Status, f.checkpoints(e, "r"))
	})
}

func TestTimeoutKeepsTheStartingSignal(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			if err := new(stepJournal).do(c, "load"); err != nil {
				return err
			}
			items, err := collectItems(c)
			if err != nil {
				return err
			}
			return steps.do(c, fmt.Sprint(items))
		})
		_, err := w.SignalWithStart(f.ctx(), "r", 0, "item", "a", "a", inAnHour)
		require.NoError(t, err)
		f.clock.Advance(2 * time.Hour)
		f.clock.RunUntilIdle(t, e)
		signalWithStart(f, w, "b")
		f.clock.RunUntilIdle(t, e)
		require.Equal(t, []string{"[a b]"}, steps.all())
	})
}

func TestSignalWithStartRestartsAFailedRunThatIsFull(t *testing.T) {
	mongotest.SkipIfShort(t, "writes megabytes")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var isDown atomic.Bool
		isDown.Store(true)
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			if err := flow.Do(c, "connect", failsWhile(&isDown)); err != nil {
				return err
			}
			_, err := collectItems(c)
			return err
		})
		item := fmt.Sprintf("%0500000d", 0)
		send := func() error { _, err := w.SignalWithStart(f.ctx(), "r", 0, "item", item, ""); return err }
		for range 2 {
			require.NoError(t, send())
			f.drain(e)
		}
		f.requireStatus(e, "r", "FAILED")
		isDown.Store(false)
		require.ErrorIs(t, send(), flow.ErrTooManySignals)
		f.clock.RunUntilIdle(t, e)
		require.NoError(t, send())
	})
}

func TestChildIDChangesEachTimeThatTheRunStartsOver(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var children stepJournal
		e := f.engine(flow.Options{})
		send := registerProcedure(e, "send", func(c *flow.Context) error { return children.do(c, c.RunID()) })
		w := flow.Register(e, "w", func(c *flow.Context, generation int) (int, error) {
			if err := awaitsChild(send, c.ChildID("send"))(c); err != nil || generation > 0 {
				return 0, errors.Join(err, awaitBareSignal(c, "item"))
			}
			return 0, flow.ContinueAsNew(1)
		})
		for _, items := range [][]string{{"a", "b"}, {"c"}} {
			for _, item := range items {
				signalWithStart(f, w, item)
			}
			f.drain(e)
		}

		require.Equal(t, []string{"r/send", "r/send~1", "r/send~2", "r/send~3", "r/send~4", "r/send~5"}, children.all())
	})
}

func TestSignalWithStartSurvivesAStopBeforeContinueAsNew(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, stop := range []string{"cancel", "timeout"} {
		t.Run(stop, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				var w *flow.Workflow[int, int]
				e := f.engine(flow.Options{LeaseFor: 24 * time.Hour})
				w = flow.Register(e, "w", func(c *flow.Context, n int) (int, error) {
					item, err := flow.WaitForSignal[string](c, "item", 0)
					if err != nil {
						return 0, err
					}
					err = steps.do(c, item, func() {
						if item != "a" {
							return
						}
						if stop == "cancel" {
							f.expectNoError(e.Cancel(f.ctx(), "r"))
						} else {
							f.clock.Advance(2 * time.Hour)
						}
						signalWithStart(f, w, "b")
					})
					if err != nil {
						return 0, err
					}
					return 0, flow.ContinueAsNew(n + 1)
				})
				_, err := w.SignalWithStart(f.ctx(), "r", 0, "item", "a", "a", inAnHour)
				require.NoError(t, err)
				f.drain(e)
				status, handled := f.describe(e, "r").Summary.Status, steps.all()
				signalWithStart(f, w, "c")
				f.drain(e)
				require.Equal(t, []string{"a", "b"}, handled, "status %s; after a further signal: %v", status, steps.all())
			})
		})
	}
}

func TestSignalWithStartRejectsLargeValuesBeforeAnyCommand(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		w := flow.Register[string, int](silentEngine(f, mongostore.Config{}), "w", nil)
		for field, values := range map[string][2]string{"in": {strings.Repeat("x", 4<<20), ""}, "payload": {"", strings.Repeat("x", 1<<20)}} {
			_, err := w.SignalWithStart(f.ctx(), "r", values[0], "item", values[1], "")
			requireInvalidField(t, err, field)
			require.ErrorIs(t, err, mongostore.ErrTooLarge)
		}
	})
}
