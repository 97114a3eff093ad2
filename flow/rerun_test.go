package flow_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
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
	"github.com/execstore/mongostore/internal/storage/runformat"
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
		require.Equal(t, 1+2, countStoredCheckpoints(f, "r"), "the ended period has two")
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
		"a stored cancellation that has left Starts set": {func(f *fixture, e *flow.Engine) error {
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
					c.ExpectSignals("item")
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

// registerUsageMeter registers an entity that carries its sum through ContinueAsNew, and bills it after a quiet hour.
func registerUsageMeter(e *flow.Engine, bill func(sum int)) intWorkflow {
	return flow.Register(e, "meter", func(c *flow.Context, sum int) (int, error) {
		units, err := flow.WaitForSignal[int](c, "usage", time.Hour)
		if err == nil {
			return 0, flow.ContinueAsNew(sum + units)
		}
		return sum, new(stepJournal).do(c, "bill", func() { bill(sum) })
	})
}

func TestRunStartsOverWithItsFirstInput(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, test := range map[string]struct {
		patch func(fields map[string]any)
		want  []int
	}{
		"with first_options":    {func(map[string]any) {}, []int{40, 1, 1}},
		"without first_options": {func(fields map[string]any) { delete(fields, "first_options") }, []int{40, 1, 1}},
		"continued, without first_options": {func(fields map[string]any) {
			delete(fields, "first_options")
			fields["restarts"] = 1
		}, []int{40, 41, 42}},
		"with the first arguments of a replaced run": {func(fields map[string]any) {
			fields["restarts"], fields["generation"], fields["first_input"] = 1, "659200800102030405060708", map[string]any{"json": "500"}
		}, []int{40, 41, 42}},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var bills []int
				var w intWorkflow
				send := func(units int) {
					_, err := w.SignalWithStart(f.ctx(), "r", 0, "usage", units, "")
					f.expectNoError(err)
				}
				e := f.engine(flow.Options{})
				w = registerUsageMeter(e, func(sum int) {
					if bills = append(bills, sum); len(bills) < 3 {
						send(1)
					}
				})
				for range 4 {
					send(10)
				}
				patchSnapshot(f, e, "r", test.patch)

				f.clock.RunUntilIdle(t, e)

				require.Equal(t, test.want, bills)
			})
		})
	}
}

func TestSignalThatArrivesWhileTheRunFailsIsHandled(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var log mongotest.LogBuffer
		var ends stepJournal
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Logger: slog.New(slog.NewTextHandler(&log, nil))},
			flow.Options{OnFinish: func(r flow.FinishedRun) { ends.add(r.Status) }})
		var w *flow.Workflow[int, string]
		w = registerFunc(e, func(c *flow.Context) (string, error) {
			edit, _ := flow.WaitForSignal[string](c, "item", 0)
			return edit, flow.Do(c, "index", func(context.Context) error {
				if edit == "corrected" {
					return nil
				}
				signalWithStart(f, w, "corrected")
				return mongostore.Permanent(errors.New("syntax error"))
			})
		})
		run := signalWithStart(f, w, "malformed")

		f.drain(e)

		require.Equal(t, "corrected", result(f, run))
		require.Equal(t, []string{"FAILED", "DONE"}, ends.all())
		require.Regexp(t, "a new run has replaced a failed one.*syntax error", log.String())
	})
}

func TestRunThatFailsBeforeItReadsASignalDoesNotLoop(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, round int) (int, error) {
			if _ = steps.do(c, fmt.Sprint(round)); round == 0 {
				return 0, flow.ContinueAsNew(1)
			}
			return 0, errors.New("down")
		})
		signalWithStart(f, w, "a")
		signalWithStart(f, w, "b") // arrives during the run, and so causes one more

		f.drain(e)

		f.requireStatus(e, "r", "FAILED")
		require.Equal(t, []string{"0", "1", "0", "1"}, steps.all())
		require.Equal(t, 2, f.describe(e, "r").UnreadSignals)
	})
}

func TestRunThatFailsAfterReadingOnlyAReplyDoesNotLoop(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, round int) (int, error) {
			if _ = awaitBareSignal(c, "paid"); round == 0 {
				return 0, flow.ContinueAsNew(1)
			}
			return 0, errors.New("down")
		})
		signalWithStart(f, w, "a")
		for range 2 {
			require.NoError(t, e.Signal(f.ctx(), "r", "paid", nil, ""))
			f.drain(e)
		}
		f.requireStatus(e, "r", "FAILED")
	})
}

func TestSignalWithStartOutlastsTheCancellationOfARerunThatHasOldTickets(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	opts := flow.Options{Limits: map[string]flow.Limit{"runs": {Total: flow.Quota{Concurrency: 1}}}}
	f := newFixtureFor(t, mongotest.ReplicaSet(t), "flow with a limit for runs", opts)
	e, startOpts := f.engine(opts), flow.StartOptions{Ticket: flow.Ticket{Limit: "runs"}, Rerun: true}
	w := flow.Register(e, "reader", func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "event", 0) })
	_, err := w.Start(f.ctx(), "r", 0, startOpts)
	require.NoError(t, err)
	f.drain(e)
	require.NoError(t, e.Terminate(f.ctx(), "r", ""))
	_, err = w.Start(f.ctx(), "r", 0, startOpts)
	require.NoError(t, err)
	require.NoError(t, e.Cancel(f.ctx(), "r"))

	h, err := w.SignalWithStart(f.ctx(), "r", 0, "event", 7, "", startOpts)
	require.NoError(t, err)
	f.drain(e)

	require.Equal(t, 7, result(f, h))
}

// entityEvent tells the entity of the model test how to end a generation.
type entityEvent struct {
	action     string
	isOrdinary bool // Engine.Signal sends it
}

// pickEntityRuns returns the events of consecutive runs, with each kind of end.
func pickEntityRuns(random *rand.Rand) (runs [][]entityEvent) {
	ends := []string{"return", "fail", "cancel", "time out", "cancel and fail", "time out and return", "time out and continue"}
	random.Shuffle(len(ends), func(i, j int) { ends[i], ends[j] = ends[j], ends[i] })
	for _, end := range append(ends, "return") {
		var events []entityEvent
		for range random.IntN(3) {
			events = append(events, entityEvent{"continue", random.IntN(2) == 0})
		}
		events = append(events, entityEvent{end, random.IntN(2) == 0})
		events[0].isOrdinary = false
		runs = append(runs, events)
	}
	return runs
}

// entityModel executes the runs of one entity, and records all that they and an operator can observe.
type entityModel struct {
	*fixture
	e              *flow.Engine
	w              intWorkflow
	opts           flow.StartOptions
	unsent         [][]entityEvent
	sendsBeforeEnd bool
	observed, ends stepJournal
	tickets        []string
}

func (m *entityModel) sendEventsOfNextRun() {
	for _, event := range m.unsent[0] {
		if event.isOrdinary {
			m.expectNoError(m.e.Signal(m.ctx(), "r", "event", event.action, ""))
		} else {
			_, err := m.w.SignalWithStart(m.ctx(), "r", 0, "event", event.action, "", m.opts)
			m.expectNoError(err)
		}
	}
	m.unsent = m.unsent[1:]
}

func (m *entityModel) observe(ctx context.Context, generation string) error {
	d, err := m.e.Describe(ctx, "r")
	stored, inspectErr := m.e.Store().Inspect(ctx, "r")
	if err = errors.Join(err, inspectErr); err != nil {
		return err
	}
	for _, ticket := range runformat.Parse(stored.Data).Tickets {
		m.tickets = slices.Compact(append(m.tickets, ticket.ID))
	}
	for _, call := range d.Pending {
		generation += fmt.Sprintf(", %s in %v", call.Name, call.Until.Sub(m.clock.Now()))
	}
	m.observed.add(fmt.Sprintf("%s, age %v, labels %v, %d unread, %d items, ticket %d",
		generation, m.clock.Now().Sub(d.StartedAt), d.Summary.Labels(), d.UnreadSignals, len(d.Items), len(m.tickets)))
	return flow.Emit(ctx, generation)
}

func (m *entityModel) runGeneration(c *flow.Context, in int) (int, error) {
	action, err := flow.WaitForSignal[string](c, "event", 0)
	if err != nil {
		return 0, err
	}
	_ = flow.Do(c, "observe", func(ctx context.Context) error { return m.observe(ctx, fmt.Sprint(c.ChildID(action), ": input ", in)) })
	c.SetLabel("state", "changed")
	pause := time.Minute
	if strings.HasPrefix(action, "cancel") {
		_ = flow.Do(c, "cancel", func(context.Context) error { return m.e.Cancel(m.ctx(), "r") })
	} else if strings.HasPrefix(action, "time out") {
		pause = 2 * m.opts.Timeout
	}
	err = flow.Sleep(c, "pause", pause)
	if action == "continue" {
		return 0, flow.ContinueAsNew(in + 1)
	}
	_ = new(stepJournal).do(c, "end", func() {
		if m.expectNoError(m.e.Signal(m.ctx(), "r", "for the ending run", nil, "")); m.sendsBeforeEnd && len(m.unsent) > 0 {
			m.sendEventsOfNextRun()
		}
	})
	switch {
	case strings.HasSuffix(action, "fail"):
		return 0, errors.New("failed")
	case strings.HasSuffix(action, "return"):
		return 0, nil
	case strings.HasSuffix(action, "continue"):
		return 0, flow.ContinueAsNew(in + 1)
	}
	return 0, err
}

func (m *entityModel) execute() []string {
	opts := concurrencyOf(1)
	opts.OnFinish = func(r flow.FinishedRun) { m.ends.add(fmt.Sprint(r.Status, " after ", r.Duration)) }
	m.e = m.engine(opts)
	m.w = flow.Register(m.e, "entity", m.runGeneration)
	for len(m.unsent) > 0 {
		m.sendEventsOfNextRun()
		m.clock.RunUntilIdle(m.t, m.e)
	}
	return slices.Concat(m.observed.all(), m.ends.all())
}

// The model is the same entity with each signal sent just after the previous run's end.
func TestModelOfSignalsOnBothSidesOfARunsEnd(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, ticket := range map[string]flow.Ticket{"no limit": {}, "limit": {Limit: "l"}} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				runs := pickEntityRuns(rand.New(rand.NewPCG(mongotest.Seed(t), 0)))
				opts := flow.StartOptions{Labels: map[string]string{"state": "new"}, Ticket: ticket, Timeout: time.Hour}
				after := entityModel{fixture: f, opts: opts, unsent: runs}
				before := entityModel{fixture: newLimitsFixture(t, f.server), opts: opts, unsent: runs, sendsBeforeEnd: true}

				want := after.execute()

				require.Len(t, want, len(slices.Concat(runs...))+len(runs), "one line for each event and each end")
				require.Equal(t, want, before.execute())
			})
		})
	}
}
