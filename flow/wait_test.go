package flow_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"regexp"
	"runtime"
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestWaitTimesOutAfterExactly48Hours(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		began := f.clock.Now()
		e, run := startFunc(f, func(c *flow.Context) (bool, error) {
			_, err := flow.WaitForSignal[int](c, "approval", 48*time.Hour)
			return errors.Is(err, flow.ErrTimeout), nil
		})
		f.clock.RunFor(t, 48*time.Hour-time.Millisecond, e)

		d := f.describe(e, "run")
		require.Equal(t, []string{"WAITING", "signal approval#1"}, []string{d.Summary.Status, d.Summary.ActivePath})
		require.Equal(t, []flow.Pending{{Name: "signal approval#1", Since: began, Until: began.Add(48 * time.Hour)}}, d.Pending)

		f.clock.RunFor(t, time.Millisecond, e)
		f.requireStatus(e, "run", "DONE")
		require.True(t, result(f, run))
		mongostoretest.RequireNothingPending(t, e)
	})
}

func TestWaitsAtExtremeDeadlines(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		waitFor := func(timeout time.Duration) func(*flow.Context) error {
			return func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "x", timeout); return err }
		}
		sleepUntil := func(t time.Time) func(*flow.Context) error {
			return func(c *flow.Context) error { return flow.SleepUntil(c, "x", t) }
		}
		waits := map[string]struct {
			status string
			fn     func(*flow.Context) error
		}{
			"no timeout":       {"WAITING", waitFor(0)},
			"longest timeout":  {"WAITING", waitFor(math.MaxInt64)},
			"negative timeout": {"FAILED", waitFor(-1)},
			"lowest timeout":   {"FAILED", waitFor(math.MinInt64)},
			"zero sleep":       {"DONE", func(c *flow.Context) error { return flow.Sleep(c, "x", 0) }},
			"negative sleep":   {"DONE", func(c *flow.Context) error { return flow.Sleep(c, "x", math.MinInt64) }},
			"zero time":        {"DONE", sleepUntil(time.Time{})},
			"last second":      {"WAITING", sleepUntil(time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC))},
		}
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) (int, error) { return 0, waits[c.RunID()].fn(c) })
		for id := range waits {
			start(f, w, id, 0)
		}
		activations, err := e.Drain(f.ctx())
		require.NoError(t, err)
		require.Equal(t, len(waits), activations, "an expired wait does not suspend")

		for id, wait := range waits {
			f.requireStatus(e, id, wait.status)
		}
		mongostoretest.RequireTimers(t, e.Store(), "no timeout")
	})
}

func TestDeadlineIsFixedWhenCallIsFirstReached(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		version := func(d time.Duration) func(*flow.Context) (int, error) {
			return func(c *flow.Context) (int, error) {
				_ = flow.Sleep(c, "first", time.Hour)
				return 0, flow.Parallel(c,
					func(c *flow.Context) error { return flow.Sleep(c, "replay", time.Minute) },
					func(c *flow.Context) error { return flow.Sleep(c, "for", d) },
					func(c *flow.Context) error { return flow.SleepUntil(c, "until", f.clock.Now().Add(2*d)) },
					func(c *flow.Context) error { _, _ = flow.WaitForSignal[int](c, "x", 3*d); return nil },
				)
			}
		}
		began := f.clock.Now()
		e, _ := startFunc(f, version(time.Hour))
		f.clock.RunFor(t, time.Hour, e)
		f.clock.RunUntilIdle(t, deployFunc(f, version(time.Second)))

		ended := map[string]time.Duration{}
		for _, cp := range f.describe(e, "run").Checkpoints {
			ended[cp.Name] = cp.At.Sub(began)
		}
		require.Equal(t, map[string]time.Duration{
			"sleep first": time.Hour, "sleep replay": 61 * time.Minute,
			"sleep for": 2 * time.Hour, "sleep until": 3 * time.Hour, "signal x#1": 4 * time.Hour,
		}, ended)
	})
}

func TestTimerArmedAgainForSameTimeFiresAgain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, funcOfOneStep(failTimes(3), flow.StepOptions{Backoff: constantBackoff(0)}))
		f.drain(e)

		requireOnlyCheckpoint(f, e, "result", 4)
		mongostoretest.RequireNothingPending(t, e)
	})
}

func TestDeadlineBetweenMicrosecondsWakesRunOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var reached []time.Time
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			if !flow.IsDryRun(c) {
				reached = append(reached, f.clock.Now())
			}
			if len(reached) > 3 {
				return 0, errors.New("woken again and again")
			}
			return 0, flow.Sleep(c, "pause", time.Hour+400*time.Nanosecond)
		})
		f.drain(e)
		require.Equal(t, reached[0].Add(time.Hour+time.Microsecond), f.describe(e, "run").Pending[0].Until)

		f.clock.RunUntilIdle(t, e)
		f.requireStatus(e, "run", "DONE")
		require.Len(t, reached, 2)
	})
}

func TestTimelySignalThatArrivesDuringTheReplayIsSeen(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		beforeReplay := func() {}
		e, run := startFunc(f, func(c *flow.Context) (approval string, _ error) {
			if !flow.IsDryRun(c) {
				beforeReplay()
			}
			err := flow.Parallel(c, sleepFor("just before", time.Hour-time.Millisecond), func(c *flow.Context) (err error) {
				approval, err = flow.WaitForSignal[string](c, "approval", time.Hour)
				return err
			})
			return approval, err
		})
		f.drain(e)
		sender := f.engine(flow.Options{})
		beforeReplay = sync.OnceFunc(func() {
			f.expectNoError(sender.Signal(f.ctx(), "run", "approval", "yes", ""))
			f.clock.Advance(time.Millisecond) // too short for the snapshot to count as old
		})

		f.clock.Advance(time.Hour - time.Millisecond)
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		require.Equal(t, "yes", result(f, run))
	})
}

// stallLeaseHolder lets an engine with the given clock claim the due run, and holds it before fn, like a paused
// process. Its lease lasts for an hour. resume lets it continue, and waits until it has finished.
func stallLeaseHolder[Out any](f *fixture, clock *mongostoretest.Clock, fn func(*flow.Context) (Out, error)) (resume func()) {
	e := f.engineOn(f.client, mongostore.Config{Clock: clock}, flow.Options{LeaseFor: time.Hour})
	ctx := f.ctx()
	claimed, markClaimed := context.WithCancel(ctx)
	released, release := context.WithCancel(ctx)
	registerFunc(e, func(c *flow.Context) (Out, error) {
		if !flow.IsDryRun(c) {
			markClaimed()
			<-released.Done()
		}
		return fn(c)
	})
	var drained sync.WaitGroup
	drained.Go(func() {
		_, err := e.Drain(ctx)
		assert.NoError(f.t, err)
	})
	<-claimed.Done()
	resume = func() { release(); drained.Wait() }
	f.t.Cleanup(resume)
	return resume
}

// recordApproval returns a workflow that appends the outcome of a wait to seen, and then stays unfinished.
func recordApproval(seen *[]string, clock *mongostoretest.Clock, deadline time.Time) func(*flow.Context) (int, error) {
	return func(c *flow.Context) (int, error) {
		approval, err := flow.WaitForSignal[string](c, "approval", deadline.Sub(clock.Now()))
		*seen = append(*seen, fmt.Sprintf("%q %v", approval, err))
		return flow.WaitForSignal[int](c, "never", 0)
	}
}

func TestOldLeaseHolderPastDeadlineSeesSignalThatNewHolderTook(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var seenByOld, seenByNew []string
		deadline := f.clock.Now().Add(time.Minute)
		e, _ := startFunc(f, recordApproval(&seenByNew, f.clock, deadline))
		f.drain(e)
		oldClock := mongostoretest.NewClock(deadline)
		resumeOld := stallLeaseHolder(f, oldClock, recordApproval(&seenByOld, oldClock, deadline))

		require.NoError(t, e.Signal(t.Context(), "run", "approval", "yes", ""))
		f.clock.Advance(2 * time.Hour)
		f.drain(e)
		resumeOld()

		require.Equal(t, []string{`"yes" <nil>`}, seenByOld)
		require.Equal(t, seenByOld, slices.Compact(seenByNew))
		require.Equal(t, []string{"signal approval#1: signal"}, f.checkpoints(e, "run"))
	})
}

func TestOldLeaseHolderTakesNoLateSignalAtAWaitThatIsNewToIt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var seenByOld, seenByNew []string
		deadline := f.clock.Now().Add(time.Minute)
		oldClock := mongostoretest.NewClock(f.clock.Now())
		e, _ := startFunc(f, recordApproval(&seenByNew, f.clock, deadline))
		resumeOld := stallLeaseHolder(f, oldClock, recordApproval(&seenByOld, oldClock, deadline))

		f.clock.Advance(2 * time.Hour)
		f.drain(e)
		require.NoError(t, e.Signal(t.Context(), "run", "approval", "too late", ""))
		oldClock.Advance(2 * time.Second) // so that it reads the run again, and finds the signal
		resumeOld()
		f.drain(e) // the signal has woken the run

		require.Empty(t, seenByOld)
		require.Equal(t, []string{`"" flow: timeout`}, slices.Compact(seenByNew))
		require.Equal(t, 1, f.describe(e, "run").UnreadSignals)
		f.requireStatus(e, "run", "WAITING")
	})
}

func TestRelayOfUserAndEngineOnOneStoreSeeOnlyTheirOwnTimers(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		store, err := mongostore.New(f.client, mongostore.Config{
			Database: f.db, Clock: f.clock, RelayKinds: mongostore.KindOutbox | mongostore.KindTimer,
		})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
		var delivered []string
		relay, err := store.NewRelay(mongostore.Handlers{
			Outbox: func(context.Context, mongostore.OutboxEntry) error {
				delivered = append(delivered, "event")
				return nil
			},
			Timer: func(_ context.Context, t mongostore.Timer) error { delivered = append(delivered, t.Path); return nil },
		}, mongostore.RelayConfig{})
		require.NoError(t, err)
		e, err := flow.New(store, flow.Options{})
		require.NoError(t, err)
		own := &struct{ mongostore.Header }{mongostore.Header{ID: "run", DefinitionID: "job", Status: "OPEN"}}
		_, err = store.Commit(t.Context(), own, mongostore.Changes{Timers: []mongostore.TimerOp{{Path: "reminder", FireAt: f.clock.Now()}}})
		require.NoError(t, err)
		start(f, registerFunc(e, func(c *flow.Context) (int, error) { return 0, flow.Sleep(c, "pause", time.Hour) }), "run", 0)

		f.drain(e)
		f.clock.RunFor(t, 2*time.Hour, relay)
		f.drain(e)

		require.Equal(t, []string{"reminder"}, delivered)
		f.requireStatus(e, "run", "DONE")
		mongostoretest.RequireStatus(t, store, "run", "OPEN")
	})
}

func TestExpiredWaitSeesASignalThatWasAcknowledgedBeforeIt(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		h := start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			_ = flow.Do(c, "ask", func(ctx context.Context) error { return e.Signal(ctx, "r", "answer", 7, "k") })
			return flow.WaitForSignal[int](c, "answer", -time.Second)
		}), "r", 0)
		f.drain(e)
		require.Equal(t, 7, result(f, h))
	})
}

// selectSignal returns the name of the signal that wins, or the error's text.
func selectSignal(c *flow.Context, timeout time.Duration, names ...string) string {
	var sources []flow.Source
	for _, name := range names {
		sources = append(sources, flow.OnSignal[int](name))
	}
	i, err := flow.Select(c, "decision", timeout, sources...)
	if err != nil {
		return fmt.Sprint(i, " ", err)
	}
	return names[i]
}

func TestSelectPrefersTheFirstSourceAndConsumesNothing(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) (string, error) {
			winner := selectSignal(c, 0, "a", "b", "c")
			return winner, inOrder(waitFor("c"), waitFor("b"))(c)
		})
		f.drain(e)
		requireWaitsFor(f, e, "run", "select decision", "select decision: signal a", "select decision: signal b", "select decision: signal c")

		require.NoError(t, e.Signal(f.ctx(), "run", "c", 1, ""))
		require.NoError(t, e.Signal(f.ctx(), "run", "b", 1, ""))
		f.drain(e)

		require.Equal(t, "b", result(f, run))
	})
}

func TestSelectRemovesAllItsPendingCalls(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, new(stepJournal))
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			child, _ := flow.StartChild(c, w, "child", 0)
			_, _ = flow.Select(c, "s", time.Hour, child, flow.OnSignal[int]("a"), flow.OnSignal[int]("b"))
			return awaitBareSignal(c, "end")
		}), "run", 0)
		f.drain(e)

		require.NoError(t, e.Signal(f.ctx(), "run", "a", 1, ""))
		f.drain(e)

		require.Equal(t, "signal end#1", f.describe(e, "run").Summary.ActivePath)
		require.Len(t, snapshotFields(f, e, "run")["calls"], 1)
		require.NoError(t, e.Signal(f.ctx(), "run", "b", 1, "")) // the first signal of any name wakes the run
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "run", "b", 1, ""))
		f.requireStatus(e, "run", "WAITING")
	})
}

func TestSelectTimesOutAndIsCancelled(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) (string, error) { return selectSignal(c, time.Hour, "a"), nil })
		for _, id := range []string{"in time", "late", "undecodable", "cancelled"} {
			start(f, w, id, 0)
		}
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "undecodable", "a", "text", ""))
		require.NoError(t, e.Cancel(f.ctx(), "cancelled"))
		f.drain(e)
		require.Len(t, f.describe(e, "undecodable").RejectedSignals, 1)
		require.NoError(t, e.Signal(f.ctx(), "in time", "a", 1, ""))
		f.clock.Advance(2 * time.Hour)
		require.NoError(t, e.Signal(f.ctx(), "late", "a", 1, ""))

		f.drain(e)
		requireBlockedBy(f, e, "undecodable", `holds the wait "select decision"`)
		require.NoError(t, e.DiscardSignals(f.ctx(), "undecodable", "a"))
		f.drain(e)

		for id, want := range map[string]string{
			"in time": "a", "late": "-1 flow: timeout", "undecodable": "-1 flow: timeout", "cancelled": "-1 flow: cancelled",
		} {
			require.Equal(t, want, result(f, w.Handle(id)), id)
		}
	})
}

func TestSelectRacesChildrenAndTheLoserIsCancelled(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var undone stepJournal
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, &undone)
		run := start(f, registerFunc(e, func(c *flow.Context) (int, error) {
			slow, _ := flow.StartChild(c, w, "slow", 0)
			fast, _ := flow.StartChild(c, w, "fast", 0)
			i, err := flow.Select(c, "race", 0, slow, fast)
			if err != nil {
				return 0, err
			}
			return []*flow.Child[int]{slow, fast}[i].Wait(c)
		}), "run", 0)
		f.drain(e)

		require.NoError(t, e.Signal(f.ctx(), "fast", "go", 7, ""))
		f.drain(e)

		require.Equal(t, 7, result(f, run))
		require.Equal(t, []string{"slow"}, undone.all())
	})
}

func TestSelectSeesAChildThatFinishedDuringTheActivation(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := flow.Register(e, "child", func(*flow.Context, int) (int, error) { return 0, nil })
		run := start(f, registerFunc(e, func(c *flow.Context) (int, error) {
			child, _ := flow.StartChild(c, w, "child", 0)
			_ = new(stepJournal).do(c, "long", func() {
				pollUntil(f, "the child has notified", func() bool { return snapshotFields(f, e, "run")["wakeups"] != nil })
			})
			return flow.Select(c, "poll", -1, child)
		}), "run", 0)
		f.run(e)

		require.Equal(t, 0, result(f, run))
	})
}

func TestDeployMayReorderTheSourcesOfSelectButNotRemoveTheWinner(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		version := func(names ...string) func(*flow.Context) (string, error) {
			return func(c *flow.Context) (string, error) { return selectSignal(c, 0, names...), awaitBareSignal(c, "end") }
		}
		e, run := startFunc(f, version("a", "b"))
		require.NoError(t, e.Signal(f.ctx(), "run", "b", 1, ""))
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "run", "end", 1, ""))

		f.drain(deployFunc(f, version("a", "c")))
		requireBlockedBy(f, e, "run", `"select decision" has chosen "signal b", which is no longer among its sources`)
		f.clock.RunFor(t, time.Minute, deployFunc(f, version("b", "a")))

		require.Equal(t, "b", result(f, run))
	})
}

func TestSelectSeesAChildThatFinishedInTime(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		reader := f.engine(flow.Options{})
		var isArmed atomic.Bool
		monitor := &event.CommandMonitor{Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if e.CommandName != "find" && isArmed.Load() && snapshotFields(f, reader, "child")["status"] == "DONE" && isArmed.Swap(false) {
				f.clock.Advance(2 * time.Minute) // the notification waits for a worker
			}
		}}
		e := f.engineOn(f.server.Client(t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock},
			flow.Options{Workers: 1, LeaseFor: time.Hour})
		w := registerUndoingChild(e, new(stepJournal))
		start(f, registerProcedure(e, "parent", func(c *flow.Context) error {
			child, _ := flow.StartChild(c, w, "child", 0)
			_, err := flow.Select(c, "race", time.Minute, child)
			return err
		}), "run", 0)
		f.drain(e)
		require.NoError(t, reader.Signal(f.ctx(), "child", "go", 1, ""))
		isArmed.Store(true)
		f.drain(e)
		f.requireStatus(e, "child", "DONE")
		f.requireStatus(e, "run", "DONE")
	})
}

func TestWaitsEndOnTimeOnAClockBetweenMicroseconds(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for _, offset := range []time.Duration{1, 123_456_400, 123_456_999, 999_999_999} {
		t.Run(fmt.Sprint(offset), func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				f.clock.Advance(offset)
				testWaitsEndAfterAnHour(t, f)
			})
		})
	}
}

func testWaitsEndAfterAnHour(t *testing.T, f *fixture) {
	e, end := f.engine(flow.Options{}), f.clock.Now().Add(time.Hour)
	options := map[string]flow.StartOptions{"delay": {At: end}, "timeout": {Timeout: time.Hour}}
	waits := map[string]func(c *flow.Context){
		"sleep":   func(c *flow.Context) { _ = flow.Sleep(c, "s", time.Hour) },
		"until":   func(c *flow.Context) { _ = flow.SleepUntil(c, "s", end) },
		"signal":  func(c *flow.Context) { _, _ = flow.WaitForSignal[int](c, "never", time.Hour) },
		"timeout": func(c *flow.Context) { _ = awaitBareSignal(c, "never") },
		"delay":   func(*flow.Context) {},
		"backoff": func(c *flow.Context) {
			opts := flow.StepOptions{MaxAttempts: 2, Backoff: func(int) time.Duration { return time.Hour }}
			_ = flow.Do(c, "s", func(context.Context) error { return errors.New("down") }, opts)
		},
	}
	for name, wait := range waits {
		var activations atomic.Int64
		_, err := registerProcedure(e, name, func(c *flow.Context) error {
			if activations.Add(1) > 5 {
				return errors.New("woken again and again")
			}
			wait(c)
			return nil
		}).Start(f.ctx(), name, 0, options[name])
		require.NoError(t, err)
	}
	f.drain(e)
	f.clock.Advance(time.Hour - time.Microsecond)
	woken, err := e.Drain(f.ctx())
	require.NoError(t, err)
	require.Zero(t, woken)

	f.clock.Advance(time.Microsecond)
	f.drain(e)

	for name := range waits {
		f.requireStatus(e, name, "DONE")
	}
	f.clock.RunUntilIdle(t, e)
}

func TestRateLimitAdmitsOnAClockBetweenMicroseconds(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	opts := flow.Options{Limits: map[string]flow.Limit{"runs": {Total: flow.Quota{Rate: 1, Per: 32 * time.Second}}}}
	f := newFixtureFor(t, mongotest.ReplicaSet(t), "flow with a limit for runs", opts)
	f.clock.Advance(time.Second - time.Nanosecond)
	e := f.engine(opts)
	w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
	for _, id := range []string{"first", "second"} {
		_, err := w.Start(f.ctx(), id, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "runs"}})
		require.NoError(t, err)
		f.drain(e)
	}
	f.requireStatus(e, "second", "WAITING")

	f.clock.Advance(32 * time.Second)
	f.drain(e)

	f.requireStatus(e, "second", "DONE")
}

// envWaiting sets the number of waiting runs, and makes the test log the figures for docs/benchmarks.md#waiting-runs.
const envWaiting = "MONGOSTORE_TEST_WAITING"

// The test compares two engines on the real clock. One has no runs, and the other has suspended many.
func TestWaitingRunsHoldNoGoroutinesAndAddNoCommands(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		runs := mongotest.EnvInt(t, envWaiting, 500) // after 1,000 leases, the test would wait two minutes for idle polls
		require.Positive(t, runs, envWaiting)
		_, unpooled := f.server.Database(t) // query plans need new indexes
		empty, loaded := startObservedEngine(f, f.db), startObservedEngine(f, unpooled)
		heapBefore := liveHeap()

		suspendRuns(f, unpooled, runs)
		suspendedAt := time.Now()

		empty.awaitIdlePolls(t, suspendedAt)
		for _, query := range loaded.awaitIdlePolls(t, suspendedAt) {
			cost := mongotest.Explain(t, f.client.Database(unpooled), query.body)
			require.False(t, cost.CollectionScan(), query.kind)
			require.LessOrEqual(t, cost.KeysExamined, int64(1), query.kind)
			require.Zero(t, cost.DocsExamined, query.kind)
		}
		require.EventuallyWithT(t, func(c *assert.CollectT) {
			assert.Positive(c, loaded.countGoroutines())
			assert.LessOrEqual(c, loaded.countGoroutines(), empty.countGoroutines())
		}, mongotest.Timeout, 100*time.Millisecond)
		if os.Getenv(envWaiting) != "" {
			logIdleCost(t, runs, empty, loaded, heapBefore)
		}
	})
}

func registerWaits(e *flow.Engine) *flow.Workflow[int, string] {
	return flow.Register(e, "wait", func(c *flow.Context, i int) (string, error) {
		switch i % 3 {
		case 0:
			return flow.WaitForSignal[string](c, "approved", 48*time.Hour)
		case 1:
			return flow.WaitForSignal[string](c, "approved", 0)
		}
		return "", flow.Sleep(c, "cooling off", 48*time.Hour)
	})
}

// suspendRuns starts runs as another process would, and returns when all of them are waiting.
func suspendRuns(f *fixture, db string, runs int) {
	const callers = 64
	workflow := registerWaits(f.engineOn(f.client, mongostore.Config{Database: db}, flow.Options{}))
	var wg sync.WaitGroup
	for caller := range callers {
		wg.Go(func() {
			for i := caller; i < runs; i += callers {
				if _, err := workflow.Start(f.t.Context(), fmt.Sprint("run-", i), i); err != nil {
					f.t.Errorf("Start: %v", err)
					return
				}
			}
		})
	}
	wg.Wait()
	require.False(f.t, f.t.Failed())
	scale := time.Duration(1 + runs/10_000)
	require.EventuallyWithT(f.t, func(c *assert.CollectT) {
		waiting, err := f.client.Database(db).Collection("flow_executions").CountDocuments(f.t.Context(), bson.M{"status": "WAITING"})
		require.NoError(c, err)
		assert.EqualValues(c, runs, waiting)
	}, scale*mongotest.Timeout, scale*100*time.Millisecond)
}

// observedEngine is a running engine whose goroutines and commands can be told from those of parallel tests.
type observedEngine struct {
	db string // also the profiler label of its goroutines

	mu     sync.Mutex
	total  int
	latest []timedCommand // bounded, so that it does not distort the heap
}

type timedCommand struct {
	kind string
	body bson.Raw
	at   time.Time
}

// startObservedEngine uses the default settings.
func startObservedEngine(f *fixture, db string) *observedEngine {
	o := &observedEngine{db: db}
	client := f.server.Client(f.t, options.Client().SetMonitor(&event.CommandMonitor{Started: o.record}))
	e := f.engineOn(client, mongostore.Config{Database: db}, flow.Options{})
	registerWaits(e)
	require.NoError(f.t, e.Setup(f.ctx()))
	pprof.Do(f.t.Context(), pprof.Labels("engine", db), func(context.Context) { f.run(e) })
	return o
}

// idlePollInterval is how often an idle engine with the default settings polls.
const idlePollInterval = 5 * time.Second

const (
	findDue     = "find due runs"
	findNextDue = "find the next due time"
)

func (o *observedEngine) record(_ context.Context, e *event.CommandStartedEvent) {
	const maxCommands = 16
	command := timedCommand{kind: e.CommandName, at: time.Now()}
	for operator, kind := range map[string]string{"$lte": findDue, "$gt": findNextDue} {
		if !e.Command.Lookup("filter", "due_at", operator).IsZero() {
			command.kind, command.body = kind, slices.Clone(e.Command)
		}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.total++
	o.latest = append(o.latest[max(len(o.latest)-maxCommands, 0):], command)
}

func (o *observedEngine) commands() (total int, latest []timedCommand) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.total, slices.Clone(o.latest)
}

// awaitIdlePolls waits until the engine's latest commands are nothing but polls of two queries, each after a whole
// poll interval without any command. A slow machine only lengthens those pauses. It returns the last poll, which
// began after the given time.
func (o *observedEngine) awaitIdlePolls(t *testing.T, after time.Time) (poll []timedCommand) {
	t.Helper()
	want := []string{findNextDue, "pause", findDue, findNextDue}
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		_, latest := o.commands()
		var got []string
		for i, command := range latest {
			if i > 0 && command.kind != findNextDue && command.at.Sub(latest[i-1].at) >= idlePollInterval {
				got = append(got, "pause")
			}
			got = append(got, command.kind)
		}
		require.Equal(c, want, got[max(len(got)-len(want), 0):])
		poll = latest[len(latest)-2:]
		assert.True(c, poll[0].at.After(after))
	}, mongotest.Timeout+2*time.Minute, 20*time.Millisecond) // a relay polls every second while it counts as busy
	return poll
}

// labelledStack matches the start of an entry in the goroutine profile: the number of goroutines, and their label.
var labelledStack = regexp.MustCompile(`(?m)^(\d+) @.*\n# labels: \{"engine":"(.*)"\}$`)

// countGoroutines relies on goroutines inheriting the labels of the goroutine that starts them.
func (o *observedEngine) countGoroutines() (count int) {
	var profile strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // a Builder never fails
	for _, match := range labelledStack.FindAllStringSubmatch(profile.String(), -1) {
		if n, _ := strconv.Atoi(match[1]); match[2] == o.db {
			count += n
		}
	}
	return count
}

// liveHeap returns the heap of the whole process in MiB, so it is meaningful only if no other test runs.
func liveHeap() float64 {
	runtime.GC()
	runtime.GC() // a sync.Pool keeps its contents for one more cycle
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc) / (1 << 20)
}

func logIdleCost(t *testing.T, runs int, empty, loaded *observedEngine, heapBefore float64) {
	const window = 30 * time.Second
	emptyBefore, _ := empty.commands()
	loadedBefore, _ := loaded.commands()
	<-time.After(window)
	emptyAfter, _ := empty.commands()
	loadedAfter, _ := loaded.commands()
	const format = "%d waiting runs: %d goroutines, %.1f MiB of heap, %d commands in %v"
	t.Logf(format, 0, empty.countGoroutines(), heapBefore, emptyAfter-emptyBefore, window)
	t.Logf(format, runs, loaded.countGoroutines(), liveHeap(), loadedAfter-loadedBefore, window)
}
