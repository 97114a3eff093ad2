package flow_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var retryEveryMinute = flow.StepOptions{Backoff: func(int) time.Duration { return time.Minute }}

func failWith(text string) func(context.Context) error {
	return func(context.Context) error { return errors.New(text) }
}

// requireFailing checks Stats, and that Failing lists the same runs, each as "ID call".
func (f *fixture) requireFailing(e *flow.Engine, retrying int, failing ...string) {
	f.t.Helper()
	stats, err := e.Stats(f.ctx())
	require.NoError(f.t, err)
	var listed []string
	var blocked int64
	var oldest time.Time
	for run, err := range e.Failing(f.ctx()) {
		require.NoError(f.t, err)
		if listed = append(listed, run.Summary.ID+" "+run.Call); run.Call == "blocked" {
			blocked++
		}
		if oldest.IsZero() || run.Since.Before(oldest) {
			oldest = run.Since
		}
	}
	require.Equal(f.t, failing, listed)
	want := flow.Stats{Stats: stats.Stats, Retrying: int64(retrying), Failing: int64(len(failing)), Blocked: blocked, OldestFailure: oldest}
	require.Equal(f.t, want, stats)
}

func TestStepCountsAsFailingAfterStuckAfterAndDuringItsRetries(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, observer := f.engine(flow.Options{LeaseFor: time.Hour}), f.engine(flow.Options{StuckAfter: time.Hour})
		pass, reached, open := newGate(f)
		var isBack atomic.Bool
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(flow.Do(c, "ask", func(context.Context) error {
				if isBack.Load() {
					pass()
					return nil
				}
				return errors.New("503")
			}, retryEveryMinute), awaitBareSignal(c, "never"))
		}), "r", 0)

		f.clock.RunFor(t, 5*time.Minute-time.Second, e)
		f.requireFailing(observer, 1)
		f.clock.RunFor(t, time.Second, e)
		f.requireFailing(observer, 1, "r step ask")

		require.NoError(t, observer.Resume(f.ctx(), "r")) // the observer's own StuckAfter must not apply
		f.requireStatus(e, "r", "RUNNING")
		f.requireFailing(observer, 1, "r step ask")
		isBack.Store(true)
		drained := f.drainAside(e)
		f.awaitClosed(reached)
		f.requireFailing(observer, 1, "r step ask")
		open()
		f.awaitClosed(drained)
		f.requireFailing(observer, 0)
	})
}

func TestFailingBeginsWithTheFirstFailureAndOutlastsTheWaitForASlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		opts := concurrencyOf(1)
		opts.Step = retryEveryMinute
		e := f.engine(opts)
		setConcurrency(f, e, -1)
		limit := slices.Collect(maps.Keys(opts.Limits))[0]
		start(f, registerOneStep(e, failWith("503"), flow.StepOptions{Ticket: flow.Ticket{Limit: limit}}), "r", 0)
		f.clock.RunFor(t, time.Hour, e)
		setConcurrency(f, e, 1)
		f.drain(e)
		f.requireFailing(e, 1)

		setConcurrency(f, e, -1)
		f.clock.RunFor(t, 5*time.Minute, e)
		f.requireStatus(e, "r", "WAITING")
		f.requireFailing(e, 1, "r step s")
	})
}

func TestBlockedRunCountsAsFailingAtOnceUntilItsFixRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		old := f.engine(flow.Options{StuckAfter: -1})
		start(f, registerProcedure(old, "w", func(*flow.Context) error { panic("nil map") }), "r", 0)
		start(f, registerProcedure(old, "other", func(c *flow.Context) error { return flow.Do(c, "s", failWith("503")) }), "silenced", 0)
		f.drain(old)
		f.requireFailing(old, 2, "r blocked")
		f.clock.RunFor(t, 11*time.Minute, old)
		require.NoError(t, old.Resume(f.ctx(), "r"))
		f.requireFailing(old, 2, "r blocked")
		require.NoError(t, old.Terminate(f.ctx(), "silenced", ""))

		fixed := f.engineThatStalls()
		*internalsOf(fixed).TimeSlice = 60 * time.Millisecond
		pass, reached, open := newGate(f)
		var steps stepJournal
		registerProcedure(fixed, "w", func(c *flow.Context) error { return errors.Join(steps.do(c, "quick"), steps.do(c, "slow", pass)) })
		drained := f.drainAside(fixed)
		f.awaitClosed(reached)
		pollUntil(f, "the run no longer counts as blocked", func() bool {
			stats, err := fixed.Stats(f.ctx())
			return err == nil && stats.Retrying == 0
		})
		open()
		f.awaitClosed(drained)
	})
}

func TestRunStaysBlockedDuringTheSlowStepThatHasTheBug(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engineThatStalls()
		*internalsOf(e).TimeSlice = 60 * time.Millisecond
		pass, reached, open := newGate(f)
		var isRetry atomic.Bool
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			c.SetLabel("retry", fmt.Sprint(isRetry.Load()))
			return flow.Do(c, "s", func(context.Context) error {
				if isRetry.Swap(true) {
					pass()
				}
				return flow.Sleep(c, "inside a step", time.Second)
			})
		}), "r", 0)
		f.drain(e)
		require.NoError(t, e.Resume(f.ctx(), "r"))
		drained := f.drainAside(e)
		f.awaitClosed(reached)

		pollUntil(f, "the activation has saved its progress", func() bool { return f.describe(e, "r").Summary.Labels()["retry"] == "true" })

		f.requireFailing(e, 1, "r blocked")
		open()
		f.awaitClosed(drained)
	})
}

func TestRunOfAnUnknownWorkflowCountsAsFailingAfterAMinute(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		old := f.engine(flow.Options{})
		start(f, registerProcedure(f.engine(flow.Options{}), "added", func(*flow.Context) error { return nil }), "r", 0)

		f.clock.RunFor(t, 59*time.Second, old)
		f.requireFailing(old, 1)
		f.clock.RunFor(t, time.Second, old)
		f.requireFailing(old, 1, "r blocked")
	})
}

func TestDeployOfANewWorkflowRaisesNoAlarm(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		opts := concurrencyOf(1)
		limit := slices.Collect(maps.Keys(opts.Limits))[0]
		opts.LeaseFor = time.Hour
		old, deployed := f.engine(opts), f.engine(opts)
		*internalsOf(deployed).TimeSlice = 60 * time.Millisecond
		pass, reached, open := newGate(f)
		w := registerOneStep(deployed, func(context.Context) error { pass(); return nil })
		for _, id := range []string{"a", "b"} {
			_, err := w.Start(f.ctx(), id, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: limit}})
			require.NoError(t, err)
		}
		f.drain(old)
		set, err := limits.Open(old.Store())
		require.NoError(t, err)
		diagnosis, err := set.Diagnose(f.ctx(), f.clock.Now(), 0)
		require.NoError(t, err)
		require.Empty(t, diagnosis.Findings)
		f.requireFailing(old, 1)

		f.clock.Advance(2 * time.Second)
		drained := f.drainAside(deployed)
		f.awaitClosed(reached)

		pollUntil(f, "the slow first step has ended the block", func() bool {
			stats, err := old.Stats(f.ctx())
			return err == nil && stats.Retrying == 0
		})
		open()
		f.awaitClosed(drained)
	})
}

func TestRunStopsFailingWhenItsStepIsGone(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, end := range map[string]func(f *fixture, e *flow.Engine){
		"Cancelled": func(f *fixture, e *flow.Engine) {
			require.NoError(f.t, e.Cancel(f.ctx(), "r"))
			f.drain(e)
		},
		"EmptiedByADeploy": func(f *fixture, _ *flow.Engine) {
			e := f.engine(flow.Options{})
			registerProcedure(e, "w", inOrder(ifHasCall("step s", new(stepJournal).step("s")), waitFor("never")))
			f.clock.RunFor(f.t, time.Minute, e)
		},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e := f.engine(flow.Options{})
				start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					return errors.Join(flow.Do(c, "s", failWith("503"), retryEveryMinute), awaitBareSignal(c, "never"))
				}), "r", 0)
				f.clock.RunFor(t, 5*time.Minute, e)
				f.requireFailing(e, 1, "r step s")

				end(f, e)

				f.requireStatus(e, "r", "WAITING")
				f.requireFailing(e, 0)
			})
		})
	}
}

func TestFailingNamesTheBranchThatHasFailedLongest(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Step: retryEveryMinute})
		var isBack atomic.Bool
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Parallel(c, func(c *flow.Context) error {
				return errors.Join(flow.Sleep(c, "first", 3*time.Minute), flow.Do(c, "a", failWith("late")))
			}, func(c *flow.Context) error {
				return flow.Do(c, "b", func(context.Context) error {
					if isBack.Load() {
						return nil
					}
					return errors.New("early")
				})
			})
		}), "r", 0)
		f.clock.RunFor(t, 5*time.Minute, e)
		f.requireFailing(e, 1, "r step b")
		isBack.Store(true)
		f.clock.RunFor(t, time.Minute, e)
		f.requireFailing(e, 1)
		f.clock.RunFor(t, 2*time.Minute, e)
		f.requireFailing(e, 1, "r step a")
	})
}

func TestDescribeKeepsTheLatestFailedAttempts(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, began := f.engine(flow.Options{}), f.clock.Now()
		var attempts atomic.Int64
		start(f, registerOneStep(e, func(context.Context) error {
			if n := attempts.Add(1); n <= 12 {
				return fmt.Errorf("failure %d", n)
			}
			return nil
		}, retryEveryMinute), "r", 0)

		f.clock.RunFor(t, time.Hour, e)

		var want []flow.Attempt
		for n := 3; n <= 12; n++ {
			at := began.Add(time.Duration(n-1) * time.Minute)
			want = append(want, flow.Attempt{Name: "step s", Number: n, At: at, Error: fmt.Sprint("failure ", n)})
		}
		d := f.describe(e, "r")
		require.Equal(t, "DONE", d.Summary.Status)
		require.Equal(t, want, d.FailedAttempts)
		require.Equal(t, began, d.StartedAt)
	})
}

func TestDescribeShowsSlowStepsInProgressWithoutACommit(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, began := f.engineThatStalls(), f.clock.Now()
		passFirst, reachedFirst, openFirst := newGate(f)
		passSecond, reachedSecond, openSecond := newGate(f)
		var steps stepJournal
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(steps.do(c, "think", passFirst), steps.do(c, "answer", passSecond), awaitBareSignal(c, "never"))
		}), "r", 0)
		drained := f.drainAside(e)
		f.awaitClosed(reachedFirst)

		f.clock.Advance(time.Second)
		pollUntil(f, "the step is published", func() bool { return len(f.describe(e, "r").InProgress) > 0 })

		d := f.describe(e, "r")
		require.Equal(t, []flow.Attempt{{Name: "step think", Number: 1, At: began}}, d.InProgress)
		require.EqualValues(t, 1, d.Summary.Version)
		openFirst()
		f.awaitClosed(reachedSecond)
		require.Empty(t, f.describe(e, "r").InProgress, "the first step has ended, and the second is young")
		f.clock.Advance(2 * time.Second)
		pollUntil(f, "the next step is published", func() bool { return len(f.describe(e, "r").InProgress) > 0 })
		interrupt(f, e, "r")
		require.Empty(t, f.describe(e, "r").InProgress, "the attempts belong to the lease")
		openSecond()
		f.awaitClosed(drained)
	})
}

func TestOnFinishReportsTheErrorAndTheCarriedMetadata(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		carried := map[string]string{"trace": "7"}
		cfg := mongostore.Config{Clock: f.clock, Carry: func(context.Context) map[string]string { return carried }}
		ends := make(chan flow.FinishedRun, 1)
		e := f.engineOn(f.client, cfg, flow.Options{OnFinish: func(r flow.FinishedRun) { ends <- r }})
		start(f, registerProcedure(e, "w", func(*flow.Context) error { return errors.New("out of stock") }), "r", 0)
		f.drain(e)

		ended := mongotest.Receive(t, ends)
		require.Equal(t, "out of stock", ended.Error)
		clear(ended.Carried()) // changes only a copy
		require.Equal(t, map[string]string{"trace": "7"}, ended.Carried())
		require.Nil(t, flow.FinishedRun{}.Carried())
	})
}

func TestOnFinishReportsEachEndOnceAndSurvivesAPanic(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var ends stepJournal
		e := f.engine(flow.Options{OnFinish: func(r flow.FinishedRun) {
			ends.add(fmt.Sprint(r.Workflow, " ", r.RunID, " ", r.Status, " ", r.Duration))
			panic("a faulty exporter")
		}})
		w := flow.Register(e, "w", func(c *flow.Context, rounds int) (int, error) {
			switch err := flow.Sleep(c, "pause", time.Minute); {
			case err != nil:
				return 0, err
			case rounds > 0:
				return 0, flow.ContinueAsNew(rounds - 1)
			case rounds < 0:
				return 0, errors.New("no")
			}
			return 0, nil
		})
		for id, rounds := range map[string]int{"done": 2, "failed": -1, "cancelled": 0, "terminated": 0} {
			start(f, w, id, rounds)
		}
		_, err := w.Start(f.ctx(), "delayed", 0, flow.StartOptions{At: f.clock.Now().Add(time.Hour)})
		require.NoError(t, err)
		f.clock.RunFor(t, time.Second, e)
		require.NoError(t, errors.Join(e.Cancel(f.ctx(), "cancelled"), e.Cancel(f.ctx(), "delayed"), e.Terminate(f.ctx(), "terminated", "")))
		f.clock.RunFor(t, 2*time.Hour, e)

		require.ElementsMatch(t, []string{
			"w done DONE 3m0s", "w failed FAILED 1m0s", "w cancelled CANCELLED 1s", "w terminated FAILED 1s", "w delayed CANCELLED 1s",
		}, ends.all())
	})
}
