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
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestResultInsideAStepIsInvalid(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Workers: 1})
		inner := registerShortJob(e)
		var resultErr error
		start(f, registerProcedure(e, "outer", func(c *flow.Context) error {
			return flow.Do(c, "wait", func(ctx context.Context) error {
				ctx, cancel := context.WithCancel(ctx)
				defer cancel()
				run, err := inner.Start(ctx, "inner", 0)
				if err == nil {
					_, resultErr = run.Result(ctx)
				}
				return err
			})
		}), "r", 0)
		f.drain(e)

		require.ErrorIs(t, resultErr, mongostore.ErrInvalid)
		f.requireStatus(e, "inner", "DONE")
	})
}

func TestResultErrors(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		failing := registerProcedure(e, "failing", func(*flow.Context) error { return errors.New("no stock") })
		failed := start(f, failing, "failed", 0)
		start(f, registerShortJob(e), "done", 0)
		f.drain(e)

		_, err := failed.Result(f.ctx())
		require.Equal(t, &flow.WorkflowError{RunID: "failed", Workflow: "failing", Message: "no stock"}, err)
		_, err = failing.Handle("missing").Result(f.ctx())
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		for _, id := range []string{"done", "", "a\x00b"} {
			_, err = failing.Handle(id).Result(f.ctx())
			require.ErrorIs(t, err, mongostore.ErrInvalid, id)
		}
		_, err = flow.Register[int, string](f.engine(flow.Options{}), "short", nil).Handle("done").Result(f.ctx())
		require.ErrorIs(t, err, mongostore.ErrDamaged)
	})
}

// unpollableContext makes every read time out before it is sent, but does not end.
type unpollableContext struct {
	context.Context
	onPoll func()
}

func (c unpollableContext) Deadline() (time.Time, bool) {
	c.onPoll()
	return time.Unix(1, 0), true
}

func TestResultNeedsNoReadIfItsEngineFinishesTheRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := start(f, flow.Register(e, "w", func(_ *flow.Context, n int) (int, error) { return 2 * n, nil }), "r", 21)
		var waiters sync.WaitGroup
		for range 2 {
			polled := make(chan struct{})
			waiters.Go(func() {
				got, err := run.Result(unpollableContext{f.ctx(), sync.OnceFunc(func() { close(polled) })})
				assert.NoError(t, err) //nolint:testifylint // not in the test's goroutine
				assert.Equal(t, 42, got)
			})
			awaitClosed(f, polled)
		}

		f.drain(e)
		waiters.Wait()
	})
}

func TestResultPollsLessOftenTheLongerItWaits(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		ctx, cancel := context.WithCancel(f.ctx())
		defer cancel()
		var polls atomic.Int32
		client := clientWithCommandHook(f, "find flow_executions", func() {
			if polls.Add(1) == 30 {
				cancel()
			}
		})
		start(f, registerShortJob(f.engine(flow.Options{})), "r", 0)
		run := registerShortJob(f.engineOn(client, mongostore.Config{}, flow.Options{})).Handle("r")

		began := time.Now()
		_, err := run.Result(ctx)

		require.ErrorIs(t, err, context.Canceled)
		// 29 pauses of 20 ms would take 580 ms. A slow machine only takes longer.
		require.Greater(t, time.Since(began), 900*time.Millisecond)
	})
}

func TestResultsOfAnotherEngineArePolledInBatches(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		worker := f.engine(flow.Options{})
		echo := flow.Register(worker, "echo", func(_ *flow.Context, n int) (int, error) { return n, nil })
		front, rec := engineWithRecorder(f, flow.Options{})
		remote := flow.Register[int, int](front, "echo", nil)
		for i := range 30 {
			start(f, echo, fmt.Sprint(i), i)
		}
		var waiters sync.WaitGroup
		for i := range 30 {
			waiters.Go(func() {
				got, err := remote.Handle(fmt.Sprint(i)).Result(f.ctx())
				assert.NoError(t, err) //nolint:testifylint // not in the test's goroutine
				assert.Equal(t, i, got)
			})
		}

		pollUntil(f, "two polls share a read", func() bool {
			return slices.ContainsFunc(commandsTo(rec, "find flow_executions"), func(find bson.Raw) bool {
				return strings.Contains(find.String(), "$in")
			})
		})
		f.drain(worker)
		waiters.Wait()
	})
}

func startWith[Out any](f *fixture, w *flow.Workflow[int, Out], id string, opts flow.StartOptions) *flow.Handle[Out] {
	f.t.Helper()
	h, err := w.Start(f.ctx(), id, 0, opts)
	require.NoError(f.t, err)
	return h
}

func TestDelayedRunBeginsAtItsTime(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e, at := f.engine(flow.Options{}), f.clock.Now().Add(time.Hour)
		w := registerProcedure(e, "reminder", inOrder(waitFor("note"), steps.step("remind")))
		startWith(f, w, "r", flow.StartOptions{At: at})
		startWith(f, w, "past", flow.StartOptions{At: f.clock.Now().Add(-time.Hour)})
		require.NoError(t, e.Signal(f.ctx(), "r", "note", 1, ""))
		require.NoError(t, e.Resume(f.ctx(), "r"))

		f.clock.RunFor(t, time.Hour-time.Second, e)

		requireWaitsFor(f, e, "past", "signal note#1")
		requireWaitsFor(f, e, "r", "start")
		require.WithinDuration(t, at, f.describe(e, "r").Pending[0].Until, 0)
		require.Empty(t, f.checkpoints(e, "r"))
		f.clock.RunFor(t, time.Second, e)
		f.requireStatus(e, "r", "DONE")
		require.Equal(t, []string{"remind"}, steps.all())
	})
}

func TestLimitGivesADelayedRunNoSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := f.engine(concurrencyOf(1))
		w := registerProcedure(e, "w", waitFor("go"))
		startWith(f, w, "later", flow.StartOptions{At: f.clock.Now().Add(time.Hour), Ticket: flow.Ticket{Limit: "l"}})
		enqueue(f, w, "now", "", 0)
		f.drain(e)
		requireWaitsFor(f, e, "now", "signal go#1")

		f.clock.RunFor(t, time.Hour, e)
		require.Equal(t, 1, statsOf(f, e).Waiting)
		require.NoError(t, e.Signal(f.ctx(), "now", "go", 1, ""))
		f.drain(e)
		requireWaitsFor(f, e, "later", "signal go#1")
	})
}

func TestCancelFinishesADelayedRunWithoutCallingIt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "reminder", func(c *flow.Context) error {
			return flow.Do(c, "remind", func(context.Context) error { t.Error("the step ran"); return nil }, flow.StepOptions{IgnoreCancel: true})
		})
		run := startWith(f, w, "r", flow.StartOptions{At: f.clock.Now().Add(time.Hour)})

		require.NoError(t, e.Cancel(f.ctx(), "r"))

		_, err := run.Result(f.ctx())
		require.ErrorIs(t, err, flow.ErrCancelled)
		require.NotErrorIs(t, err, flow.ErrTimeout)
		stored, err := e.Store().Inspect(f.ctx(), "r")
		require.NoError(t, err)
		require.Empty(t, stored.Timers)
		f.clock.RunFor(t, 2*time.Hour, e)
	})
}

func TestInvalidStartOptionsAreRejectedBeforeAnyCommand(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		w := registerProcedure(silentEngine(f, mongostore.Config{}), "w", waitFor("go"))
		lastYear := time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC)
		for _, test := range []struct {
			field string
			opts  flow.StartOptions
		}{
			{"StartOptions.At", flow.StartOptions{At: lastYear.AddDate(1, 0, 0)}},
			{"StartOptions.At", flow.StartOptions{At: lastYear.AddDate(1e9, 0, 0)}},
			{"StartOptions.Timeout", flow.StartOptions{Timeout: -1}},
			{"StartOptions.Timeout", flow.StartOptions{At: lastYear, Timeout: 400 * 24 * time.Hour}},
		} {
			_, err := w.Start(f.ctx(), "r", 0, test.opts)
			requireInvalidField(t, err, test.field)
			_, err = w.SignalWithStart(f.ctx(), "r", 0, "go", 1, "", test.opts)
			requireInvalidField(t, err, test.field)
		}
		for _, name := range invalidNames {
			_, err := w.SignalWithStart(f.ctx(), name, 0, "go", 1, "")
			requireInvalidField(t, err, "id")
			_, err = w.SignalWithStart(f.ctx(), "r", 0, name, 1, "")
			requireInvalidField(t, err, "name")
		}
	})
}

// The new primary's commit point is from before the start, so its reads show no run, or the finished run that the start has replaced.
func TestResultIgnoresANewPrimaryThatDoesNotShowTheStartYet(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string]flow.StartOptions{"Start": {}, "Rerun": {Rerun: true}} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				echo := func(_ *flow.Context, in string) (string, error) { return in, nil }
				worker := f.engine(flow.Options{})
				w := flow.Register(worker, "echo", echo)
				if opts.Rerun {
					start(f, w, "run", "old")
					f.drain(worker)
				}
				frontEnd, _, stale := f.engineBeforeFailover()
				h, err := flow.Register(frontEnd, "echo", echo).Start(f.ctx(), "run", "new", opts)
				require.NoError(t, err)
				f.drain(worker)

				stale.FailOver()

				require.Equal(t, "new", result(f, h))
			})
		})
	}
}

// The stale reads show no run, or the finished run that the start has replaced.
func TestCallsAfterAStartIgnoreANewPrimaryThatDoesNotShowItYet(t *testing.T) {
	t.Parallel()
	calls := map[string]func(f *fixture, e *flow.Engine) error{
		"Signal":    func(f *fixture, e *flow.Engine) error { return e.Signal(f.ctx(), "run", "go", nil, "") },
		"Cancel":    func(f *fixture, e *flow.Engine) error { return e.Cancel(f.ctx(), "run") },
		"Terminate": func(f *fixture, e *flow.Engine) error { return e.Terminate(f.ctx(), "run", "") },
		"Stream": func(f *fixture, e *flow.Engine) error {
			for item, err := range e.Stream(f.ctx(), "run", 0) {
				var text string
				require.NoError(f.t, errors.Join(err, item.Decode(&text)))
				require.Equal(f.t, "new", text)
				return nil
			}
			return errors.New("the stream has ended")
		},
	}
	for name, call := range calls {
		for _, opts := range []flow.StartOptions{{}, {Rerun: true}} {
			t.Run(fmt.Sprint(name, "/Rerun=", opts.Rerun), func(t *testing.T) {
				withTransactions(t, func(t *testing.T, f *fixture) {
					worker := f.engine(flow.Options{})
					w := flow.Register(worker, "emitter", func(c *flow.Context, in string) (string, error) {
						err := flow.Do(c, "emit", func(ctx context.Context) error { return flow.Emit(ctx, in) })
						if err != nil || in == "old" {
							return in, err
						}
						return in, flow.Sleep(c, "nap", time.Hour)
					})
					if opts.Rerun {
						start(f, w, "run", "old")
						f.drain(worker)
					}
					frontEnd, _, stale := f.engineBeforeFailover()
					_, err := w.Start(f.ctx(), "run", "new", opts)
					require.NoError(t, err)
					f.drain(worker)

					stale.FailOver()

					require.NoError(t, call(f, frontEnd))
				})
			})
		}
	}
}

func TestRerunReplacesARunThatANewPrimaryDoesNotShowAsFinishedYet(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		echo := func(_ *flow.Context, in string) (string, error) { return in, nil }
		worker := f.engine(flow.Options{})
		start(f, flow.Register(worker, "echo", echo), "run", "old")
		frontEnd, _, stale := f.engineBeforeFailover()
		f.drain(worker)

		stale.FailOver()
		h, err := flow.Register(frontEnd, "echo", echo).Start(f.ctx(), "run", "new", flow.StartOptions{Rerun: true})

		require.NoError(t, err)
		f.drain(worker)
		require.Equal(t, "new", result(f, h))
	})
}

func TestCancelledRunThatIsStoredAsDueBeforeItsStartTimeEnds(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(c *flow.Context) error { return steps.do(c, "charge") })
		startWith(f, w, "r", flow.StartOptions{At: f.clock.Now().Add(time.Hour)})
		setFieldsOfQueuedRun(f, "r", bson.M{"active_path": "other"}) // Cancel then wakes the run
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.requireStatus(e, "r", "RUNNING")

		f.drain(e)

		f.requireStatus(e, "r", "CANCELLED")
		require.Empty(t, steps.all())
	})
}
