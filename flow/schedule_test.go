package flow_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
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
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// engineWithSchedule returns an engine with the schedule "report", whose runs record their IDs.
func engineWithSchedule(f *fixture, runs *stepJournal, next func(time.Time) time.Time) *flow.Engine {
	return addSchedule(f, f.engine(flow.Options{}), runs, next, scheduledTime)
}

func scheduledTime(at time.Time) time.Time { return at }

// addSchedule adds the schedule of engineWithSchedule to e.
func addSchedule(f *fixture, e *flow.Engine, runs *stepJournal, next, in func(time.Time) time.Time) *flow.Engine {
	flow.Register(e, "report", func(c *flow.Context, at time.Time) (int, error) {
		assert.Equal(f.t, "report@"+at.Format(time.RFC3339), c.RunID())
		return 0, runs.do(c, c.RunID())
	}).Schedule("report", next, in)
	return e
}

func scheduleEvery(d time.Duration) func(time.Time) time.Time {
	return func(last time.Time) time.Time { return last.Truncate(d).Add(d) }
}

func TestScheduleRunsOncePerTimeAndSkipsMissedTimes(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		first, second := engineWithSchedule(f, &runs, scheduleEvery(time.Hour)), engineWithSchedule(f, &runs, scheduleEvery(time.Hour))
		var want []string
		hours := mongotest.Scale(t, 24, 2)
		for hour := range hours {
			f.clock.RunFor(t, time.Hour, first, second)
			first, second = second, first
			want = append(want, "report@"+time.Date(2024, 1, 1, hour+1, 0, 0, 0, time.UTC).Format(time.RFC3339))
		}
		require.Equal(t, want, runs.all())

		f.clock.Advance(time.Duration(96-hours)*time.Hour + 30*time.Minute)
		f.clock.RunFor(t, time.Minute, engineWithSchedule(f, &runs, scheduleEvery(time.Hour)), first)

		require.Equal(t, append(want, "report@2024-01-05T00:00:00Z"), runs.all())
		require.Equal(t, "sleep 2024-01-05T01:00:00Z", f.describe(first, "schedule report").Summary.ActivePath)
		require.Zero(t, countStoredCheckpoints(f, "schedule report"))
	})
}

func TestScheduleDoesNotDriftAcrossRestarts(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		for range 15 {
			f.drain(engineWithSchedule(f, &runs, func(last time.Time) time.Time { return last.AddDate(0, 0, 7) }))
			f.clock.Advance(24*time.Hour + 7*time.Minute) // so each run starts late
		}
		require.Equal(t, []string{"report@2024-01-08T00:00:00Z", "report@2024-01-15T00:00:00Z"}, runs.all())
	})
}

func TestScheduleIsWokenOnlyByAnEnginesFirstDrain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		f.drain(engineWithSchedule(f, &runs, scheduleEvery(time.Hour)))

		slower := engineWithSchedule(f, &runs, scheduleEvery(24*time.Hour))
		f.clock.RunFor(t, 2*time.Hour+time.Minute, slower)
		require.Empty(t, runs.all())
		activations, err := slower.Drain(f.ctx())
		require.NoError(t, err)
		require.Zero(t, activations)

		f.clock.RunFor(t, 2*time.Hour, engineWithSchedule(f, &runs, scheduleEvery(3*time.Hour)))
		require.Equal(t, []string{"report@2024-01-01T03:00:00Z"}, runs.all())
	})
}

func TestScheduleIsStartedByRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := engineWithSchedule(f, &runs, scheduleEvery(time.Hour))
		f.run(e)

		pollUntil(f, "the schedule waits", func() bool {
			d, err := e.Describe(f.ctx(), "schedule report")
			return err == nil && d.Summary.ActivePath == "sleep 2024-01-01T01:00:00Z"
		})
	})
}

func TestScheduleStartsOneRunIfItsEngineCrashesAfterTheStart(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := engineWithSchedule(f, &runs, scheduleEvery(24*time.Hour))
		f.drain(e)
		f.clock.Advance(24 * time.Hour)
		crashed := newFreezingProcessOn(f, f.client, 1)
		report := flow.Register[time.Time, int](crashed.Engine, "report", nil)
		report.Schedule("report", scheduleEvery(24*time.Hour), func(at time.Time) time.Time {
			_, err := report.Start(f.ctx(), "report@"+at.Format(time.RFC3339), at)
			assert.NoError(t, err) //nolint:testifylint // not in the test's goroutine
			crashed.freeze()
			return at
		})
		require.True(t, crashed.drainUntilFrozen(1))

		f.clock.RunFor(t, 24*time.Hour, e)

		require.Equal(t, []string{"report@2024-01-02T00:00:00Z", "report@2024-01-03T00:00:00Z"}, runs.all())
	})
}

func TestScheduleIsBlockedWhileNextDoesNotAdvance(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		for _, next := range []func(time.Time) time.Time{
			func(last time.Time) time.Time { return last },
			func(time.Time) time.Time { return time.Time{} }, // as cron libraries do if there is no next time
		} {
			e := engineWithSchedule(f, &runs, next)
			f.clock.RunFor(t, 3*time.Second, e)
			f.requireStatus(e, "schedule report", "RETRYING")
			require.Contains(t, f.describe(e, "schedule report").Summary.Outcome, "must return a time after")
		}

		f.clock.RunFor(t, time.Hour, engineWithSchedule(f, &runs, scheduleEvery(time.Hour)))
		require.Equal(t, []string{"report@2024-01-01T01:00:00Z"}, runs.all())
	})
}

func TestScheduleIsRemovedByTerminateAndDelete(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := engineWithSchedule(f, &runs, scheduleEvery(time.Hour))
		f.drain(e)
		require.NoError(t, e.Terminate(t.Context(), "schedule report", "obsolete"))
		f.clock.RunFor(t, 2*time.Hour, engineWithSchedule(f, &runs, scheduleEvery(time.Hour)))
		f.requireStatus(e, "schedule report", "FAILED")

		require.NoError(t, e.Delete(t.Context(), "schedule report"))
		f.clock.RunFor(t, 2*time.Hour, e)
		_, err := e.Describe(t.Context(), "schedule report")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		require.Empty(t, runs.all())

		f.clock.RunFor(t, time.Hour, engineWithSchedule(f, &runs, scheduleEvery(time.Hour)))
		require.Equal(t, []string{"report@2024-01-01T05:00:00Z"}, runs.all())
	})
}

func TestScheduleSkipsATimeWhoseIDAnotherWorkflowHas(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := engineWithSchedule(f, &runs, scheduleEvery(time.Minute))
		start(f, registerProcedure(e, "other", func(*flow.Context) error { return nil }), "report@2024-01-01T00:01:00Z", 0)

		f.clock.RunFor(t, time.Minute, e)
		f.requireStatus(e, "schedule report", "RETRYING")
		f.clock.RunFor(t, 90*time.Second, e)

		require.Equal(t, []string{"report@2024-01-01T00:02:00Z"}, runs.all())
	})
}

func TestSchedulePanicsOnInvalidArguments(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		w := flow.Register[time.Time, int](f.engine(flow.Options{}), "w", nil)
		next := scheduleEvery(time.Hour)
		w.Schedule("taken", next, next)
		for _, name := range []string{"", "taken", "a\x00b", strings.Repeat("x", 901)} {
			require.Panics(t, func() { w.Schedule(name, next, next) }, name)
		}
		require.Panics(t, func() { w.Schedule("a", nil, next) })
		require.Panics(t, func() { w.Schedule("a", next, nil) })
	})
}

func TestChangedScheduleAppliesAlthoughAnOldEngineExecutedItLast(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var runs atomic.Int64
		deploy := func(every time.Duration) *flow.Engine {
			e := f.engine(flow.Options{})
			flow.Register(e, "report", func(*flow.Context, int) (int, error) { runs.Add(1); return 0, nil }).
				Schedule("s", func(last time.Time) time.Time { return last.Add(every) }, func(time.Time) int { return 0 })
			return e
		}
		old, current := deploy(30*24*time.Hour), deploy(time.Hour)
		f.drain(old)
		f.drain(current)
		f.clock.Advance(time.Hour)
		f.drain(old) // takes the new timer, and then stops for good
		f.clock.RunFor(t, 24*time.Hour, current)
		require.GreaterOrEqual(t, runs.Load(), int64(23), "%+v", f.describe(current, "schedule s").Pending)
	})
}

// gatedSchedule defines the schedule "report", whose runs wait for the signal "finish". Nil functions have defaults.
type gatedSchedule struct {
	flow.ScheduleOptions
	next, in func(time.Time) time.Time
}

// scheduleProcess is an engine with a gatedSchedule.
type scheduleProcess struct {
	*flow.Engine
	f   *fixture
	log *mongotest.LogBuffer
}

func (g gatedSchedule) addTo(e *flow.Engine) {
	if g.next == nil {
		g.next = scheduleEvery(time.Hour)
	}
	if g.in == nil {
		g.in = scheduledTime
	}
	flow.Register(e, "report", func(c *flow.Context, _ time.Time) (int, error) { return 0, awaitBareSignal(c, "finish") }).
		ScheduleWith("report", g.next, g.in, g.ScheduleOptions)
}

func (g gatedSchedule) newProcess(f *fixture, opts flow.Options) scheduleProcess {
	log := new(mongotest.LogBuffer)
	e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Logger: slog.New(slog.NewTextHandler(log, nil))}, opts)
	g.addTo(e)
	return scheduleProcess{e, f, log}
}

// deploy starts an engine with the schedule, and executes the runs that are due.
func (g gatedSchedule) deploy(f *fixture) scheduleProcess {
	p := g.newProcess(f, flow.Options{})
	f.drain(p.Engine)
	return p
}

// pass advances the clock in one jump, and then executes the runs that are due.
func (p scheduleProcess) pass(d time.Duration) {
	p.f.clock.Advance(d)
	p.f.drain(p.Engine)
}

// finish ends the run of the given hour.
func (p scheduleProcess) finish(hour int) {
	require.NoError(p.f.t, p.Signal(p.f.ctx(), hourlyReports(hour)[0], "finish", nil, ""))
	p.f.drain(p.Engine)
}

func (p scheduleProcess) requireRuns(hours ...int) {
	p.f.t.Helper()
	require.Equal(p.f.t, hourlyReports(hours...), storedRunIDs(p.f, p.Engine, "report"))
}

func TestScheduleWithPanicsOnInvalidOptions(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		w := flow.Register[time.Time, int](f.engine(flow.Options{}), "w", nil)
		for field, opts := range map[string]flow.ScheduleOptions{
			"CatchUp":       {CatchUp: -1},
			"Start.At":      {Start: flow.StartOptions{At: f.clock.Now()}},
			"Start.Rerun":   {Start: flow.StartOptions{Rerun: true}},
			"Start.Timeout": {Start: flow.StartOptions{Timeout: -1}},
			"Start.Labels":  {Start: flow.StartOptions{Labels: map[string]string{"": "x"}}},
			"Start.Ticket":  {Start: flow.StartOptions{Ticket: flow.Ticket{Limit: "undeclared"}}},
		} {
			func() {
				defer func() { require.Contains(t, fmt.Sprint(recover()), "invalid ScheduleOptions."+field) }()
				w.ScheduleWith("s", scheduleEvery(time.Hour), scheduledTime, opts)
			}()
		}
	})
}

func TestScheduleQueuesRunsWithATicket(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		start := flow.StartOptions{Ticket: flow.Ticket{Limit: "l"}, Labels: map[string]string{"team": "billing"}}
		p := gatedSchedule{ScheduleOptions: flow.ScheduleOptions{Start: start, CatchUp: time.Hour}}.newProcess(f, concurrencyOf(1))
		start.Labels["team"] = "changed"
		p.pass(0)
		p.pass(4 * time.Hour)
		p.pass(time.Hour)

		for hour := 3; hour <= 5; hour++ {
			require.EqualValues(t, 5-hour, statsOf(f, p.Engine).Waiting)
			d := f.describe(p.Engine, hourlyReports(hour)[0])
			require.Equal(t, "signal finish#1", d.Summary.ActivePath)
			require.Equal(t, map[string]string{"team": "billing"}, d.Summary.Labels())
			p.finish(hour)
		}
	})
}

func TestCatchUpRunsRecentMissedTimes(t *testing.T) {
	t.Parallel()
	for catchUp, want := range map[time.Duration][]int{time.Minute: {6}, 150*time.Minute - 1: {5, 6}, 150 * time.Minute: {4, 5, 6}} {
		t.Run(catchUp.String(), func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				g := gatedSchedule{ScheduleOptions: flow.ScheduleOptions{CatchUp: catchUp}}
				g.deploy(f).requireRuns() // a new schedule has missed nothing
				f.clock.Advance(390 * time.Minute)
				g.deploy(f).requireRuns(want...)
			})
		})
	}
}

func TestCatchUpStartsALongBacklogInOrderAndStoresItsProgress(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var started []int
		var progress *mongostore.Inspection
		e := f.engine(flow.Options{})
		registerProcedure(e, "report", func(*flow.Context) error { return nil }).
			ScheduleWith("report", scheduleEvery(time.Minute), func(at time.Time) int {
				if started = append(started, at.Hour()*60+at.Minute()); len(started) == 101 {
					progress, _ = e.Store().Inspect(f.ctx(), "schedule report")
				}
				return 0
			}, flow.ScheduleOptions{CatchUp: 24 * time.Hour})
		f.drain(e)
		f.clock.Advance(102 * time.Minute)
		f.drain(e)

		require.Len(t, started, 102)
		require.IsIncreasing(t, started)
		require.Contains(t, string(progress.Data), "sleep 2024-01-01T01:41:00Z")
	})
}

func TestCatchUpCoversAPauseOnABusyEngine(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		opts := flow.ScheduleOptions{CatchUp: 2 * time.Hour, Start: flow.StartOptions{Labels: map[string]string{"a": "b"}}}
		p := gatedSchedule{ScheduleOptions: opts}.newProcess(f, oneWorker)
		addWitness(p.Engine)
		runBusy(f, p.Engine)
		_, err := p.Store().Pause(f.ctx(), "schedule report")
		require.NoError(t, err)
		f.clock.Advance(3 * time.Hour)
		awaitPlan(f, p.Engine, "witness", 4)
		p.requireRuns()

		_, err = p.Store().Resume(f.ctx(), "schedule report")
		require.NoError(t, err)
		f.clock.Advance(time.Hour)
		awaitPlan(f, p.Engine, "report", 5)

		p.requireRuns(2, 3, 4)
		require.Equal(t, opts.Start.Labels, f.describe(p.Engine, hourlyReports(2)[0]).Summary.Labels())
	})
}

func TestCatchUpRunsNoTimeOfAChangedScheduleFromBeforeTheDeploy(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, skipsOverlap := range []bool{false, true} {
		t.Run(fmt.Sprint("SkipOverlap=", skipsOverlap), func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				opts := flow.ScheduleOptions{CatchUp: 24 * time.Hour, SkipOverlap: skipsOverlap}
				gatedSchedule{ScheduleOptions: opts, next: scheduleEvery(4 * time.Hour)}.deploy(f)
				f.clock.Advance(390 * time.Minute)

				p := gatedSchedule{ScheduleOptions: opts}.deploy(f)
				p.finish(4)
				p.pass(30 * time.Minute)

				p.requireRuns(4, 7)
			})
		})
	}
}

func TestSerialCatchUpKeepsTheTimesSinceAChangeAcrossARestart(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, restarts := range []bool{false, true} {
		t.Run(fmt.Sprint("restarts=", restarts), func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				g := gatedSchedule{ScheduleOptions: flow.ScheduleOptions{SkipOverlap: true, CatchUp: 24 * time.Hour}}
				p := g.deploy(f)
				p.pass(time.Hour)
				p.pass(70 * time.Minute) // 02:00 waits for 01:00
				g.next = scheduleEvery(3 * time.Hour)
				p = g.deploy(f)
				p.pass(5 * time.Hour) // 03:00 and 06:00 pass while the new function applies
				if restarts {
					p = g.deploy(f)
				}
				for range 5 {
					for _, id := range storedRunIDs(f, p.Engine, "report") {
						_ = p.Signal(f.ctx(), id, "finish", nil, "")
					}
					p.pass(2 * time.Minute)
				}
				p.requireRuns(1, 2, 3, 6)
			})
		})
	}
}

func monthlyOn(day int) func(time.Time) time.Time {
	return func(last time.Time) time.Time {
		at := time.Date(last.Year(), last.Month(), day, 0, 0, 0, 0, time.UTC)
		if at.After(last) {
			return at
		}
		return at.AddDate(0, 1, 0)
	}
}

// untilDay returns the time until a day of 2024 begins.
func untilDay(f *fixture, month time.Month, day int) time.Duration {
	return time.Date(2024, month, day, 0, 0, 0, 0, time.UTC).Sub(f.clock.Now())
}

// runUntilInput shuts down an engine with a monthly schedule when it calls in, and returns once it has stopped.
func runUntilInput(f *fixture, runs *stepJournal, day int) {
	ctx, cancel := context.WithCancel(f.ctx())
	defer cancel()
	e := addSchedule(f, f.engine(flow.Options{StopTimeout: time.Hour}), runs, monthlyOn(day), func(at time.Time) time.Time {
		cancel()
		return at
	})
	require.NoError(f.t, e.Run(ctx))
}

func TestChangedScheduleSkipsItsEarlierTimes(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		f.clock.RunFor(t, untilDay(f, time.March, 20), engineWithSchedule(f, &runs, monthlyOn(1)))
		want := []string{"report@2024-02-01T00:00:00Z", "report@2024-03-01T00:00:00Z"}

		f.drain(engineWithSchedule(f, &runs, monthlyOn(5)))
		require.Equal(t, want, runs.all())

		f.clock.Advance(untilDay(f, time.April, 6)) // the changed schedule can miss a time too
		f.drain(engineWithSchedule(f, &runs, monthlyOn(5)))
		require.Equal(t, append(want, "report@2024-04-05T00:00:00Z"), runs.all())
	})
}

func TestChangedScheduleRunsTheTimeThatTheOldOneMissed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		f.drain(engineWithSchedule(f, &runs, monthlyOn(1)))
		f.clock.Advance(untilDay(f, time.February, 20))

		f.clock.RunFor(t, untilDay(f, time.March, 6), engineWithSchedule(f, &runs, monthlyOn(5)))

		require.Equal(t, []string{"report@2024-02-01T00:00:00Z", "report@2024-03-05T00:00:00Z"}, runs.all())
	})
}

func TestChangedScheduleIsDetectedAfterAShutdownBetweenTwoTimes(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		f.drain(engineWithSchedule(f, &runs, monthlyOn(1)))
		f.clock.Advance(untilDay(f, time.February, 1))
		runUntilInput(f, &runs, 1)
		f.clock.Advance(untilDay(f, time.February, 20))

		f.drain(engineWithSchedule(f, &runs, monthlyOn(5)))

		require.Equal(t, []string{"report@2024-02-01T00:00:00Z"}, runs.all())
	})
}

func TestChangedScheduleIsDetectedWhileBlocked(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		broken := addSchedule(f, f.engine(flow.Options{}), &runs, monthlyOn(1), func(time.Time) time.Time { panic("bug") })
		f.clock.RunFor(t, untilDay(f, time.February, 1)+5*time.Second, broken)
		f.requireStatus(broken, "schedule report", "RETRYING")
		f.clock.Advance(untilDay(f, time.February, 20))

		f.drain(engineWithSchedule(f, &runs, monthlyOn(5)))

		require.Equal(t, []string{"report@2024-02-01T00:00:00Z"}, runs.all())
	})
}

func TestChangedScheduleRunsNothingAtOnceInARollingDeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		old, current := engineWithSchedule(f, &runs, monthlyOn(1)), engineWithSchedule(f, &runs, monthlyOn(5))
		f.clock.RunFor(t, untilDay(f, time.January, 20), old)
		for range 3 { // each engine replaces the other's plan once an hour
			f.drain(current)
			f.drain(old)
			f.clock.Advance(time.Hour)
		}

		f.clock.RunFor(t, untilDay(f, time.February, 6), current)

		require.Equal(t, []string{"report@2024-02-05T00:00:00Z"}, runs.all())
	})
}

func TestScheduleWithJitterLosesNoTimeInARestart(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		var calls atomic.Int64
		daily := func(delay time.Duration) func(time.Time) time.Time {
			return func(last time.Time) time.Time {
				return scheduleEvery(24 * time.Hour)(last).Add(delay + time.Duration(calls.Add(1)%3)*time.Second)
			}
		}
		f.clock.RunFor(t, 24*time.Hour+30*time.Minute, engineWithSchedule(f, &runs, daily(time.Hour)))

		f.clock.RunFor(t, time.Hour, engineWithSchedule(f, &runs, daily(0))) // draws times before its start

		require.Len(t, runs.all(), 1)
	})
}

func TestScheduleThatIsDeletedDuringItsReadStartsNoRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		var isArmed atomic.Bool
		operator := f.engine(flow.Options{})
		client := clientWithCommandHook(f, "find flow_checkpoints", func() {
			if isArmed.Swap(false) {
				assert.NoError(t, errors.Join(operator.Terminate(f.ctx(), "schedule report", ""), operator.Delete(f.ctx(), "schedule report")))
			}
		})
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		addSchedule(f, e, &runs, scheduleEvery(time.Minute), scheduledTime)
		f.drain(e)
		f.clock.Advance(time.Minute)
		isArmed.Store(true)
		f.drain(e)
		assert.False(t, isArmed.Load())
		assert.Empty(t, runs.all())
	})
}

func TestStoppedScheduleOutlastsTheRetention(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachStop(t, func(t *testing.T, f *fixture, stop func(*flow.Engine)) {
		stop(gatedSchedule{}.deploy(f).Engine)
		operator := f.engine(flow.Options{})
		start(f, registerProcedure(operator, "schedule meeting", inOrder()), "schedule meeting", 0)
		require.NoError(t, operator.Terminate(f.ctx(), "schedule meeting", ""))

		f.clock.Advance(32 * 24 * time.Hour)
		f.drain(operator)
		p := gatedSchedule{}.deploy(f)
		p.pass(time.Hour)

		p.requireRuns()
		f.requireStoppedSchedules(operator, 1)
		_, err := operator.Describe(f.ctx(), "schedule meeting")
		require.ErrorIs(t, err, mongostore.ErrNotFound, "a run that is only named like a schedule")
		require.NoError(t, operator.RestartSchedule(f.ctx(), "report"))
		f.drain(p.Engine)
		require.Len(t, storedRunIDs(f, operator, "report"), 1)
	})
}

// deployMovedSchedule is like skipping.deploy, but the schedule starts the workflow "report.v2".
func deployMovedSchedule(f *fixture) scheduleProcess {
	e := f.engine(flow.Options{})
	report := func(c *flow.Context, _ time.Time) (int, error) { return 0, awaitBareSignal(c, "finish") }
	flow.Register(e, "report", report)
	flow.Register(e, "report.v2", report).ScheduleWith("report", scheduleEvery(time.Hour), scheduledTime, skipping.ScheduleOptions)
	f.drain(e)
	return scheduleProcess{Engine: e, f: f}
}

func TestSkipOverlapRespectsARunOfTheSchedulesFormerWorkflow(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		skipping.deploy(f).pass(time.Hour)

		p := deployMovedSchedule(f)
		p.pass(time.Hour)
		p.finish(1)
		p.pass(time.Hour)

		require.Equal(t, hourlyReports(3), storedRunIDs(f, p.Engine, "report.v2"))
	})
}

func TestScheduleIsNotBlockedByARunOfItsFormerWorkflow(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		skipping.deploy(f)
		f.clock.Advance(time.Hour)
		former := flow.Register[time.Time, int](f.engine(flow.Options{}), "report", nil)
		start(f, former, hourlyReports(1)[0], f.clock.Now()) // as an engine does that crashes before it commits the schedule

		f.requireStatus(deployMovedSchedule(f).Engine, "schedule report", "WAITING")
	})
}

func TestScheduleLogsThatItsEnginesDisagree(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		deploy := func(offset int) scheduleProcess {
			next, err := cron.Parse("0 7 * * *", time.FixedZone("Asia/Almaty", offset*3600))
			require.NoError(t, err)
			f.clock.Advance(time.Minute)
			return gatedSchedule{next: next}.deploy(f)
		}
		outdated, current := deploy(6), deploy(5)

		outdated.pass(time.Hour)
		current.pass(time.Hour)

		require.Regexp(t, `level=ERROR .*time zone data.* stored=2024-01-01T02:00:00.000Z computed=2024-01-01T01:00`, outdated.log.String())
		require.Regexp(t, `level=ERROR .*time zone data`, current.log.String())
	})
}

func TestScheduleWithJitterIsNotReportedAsChanged(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var calls atomic.Int64
		p := gatedSchedule{next: func(last time.Time) time.Time { // repeats its results, as a small random offset does
			return scheduleEvery(24 * time.Hour)(last).Add(time.Duration(calls.Add(1)/3) * time.Second)
		}}.deploy(f)
		for range 4 {
			p.pass(time.Hour)
			require.NoError(t, p.CheckReplay(f.ctx(), "schedule report"))
		}
		require.NotContains(t, p.log.String(), "time zone data")
	})
}

func (f *fixture) requireStoppedSchedules(e *flow.Engine, want int) {
	f.t.Helper()
	stats, err := e.Stats(f.ctx())
	require.NoError(f.t, err)
	require.EqualValues(f.t, want, stats.StoppedSchedules)
}

// withEachStop runs test once for each way to stop the schedule "report".
func withEachStop(t *testing.T, test func(t *testing.T, f *fixture, stop func(*flow.Engine))) {
	t.Parallel()
	for name, stop := range map[string]func(*fixture, *flow.Engine) error{
		"Cancel":    func(f *fixture, e *flow.Engine) error { return e.Cancel(f.ctx(), "schedule report") },
		"Terminate": func(f *fixture, e *flow.Engine) error { return e.Terminate(f.ctx(), "schedule report", "") },
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				test(t, f, func(e *flow.Engine) {
					require.NoError(t, stop(f, e))
					f.drain(e)
				})
			})
		})
	}
}

func TestRestartedScheduleRunsItsMissedTimes(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, c := range map[string]struct {
		opts  flow.ScheduleOptions
		hours []string
	}{
		"Default":     {flow.ScheduleOptions{}, []string{"01", "05", "06"}},
		"SkipOverlap": {flow.ScheduleOptions{SkipOverlap: true}, []string{"01", "05", "06"}},
		"CatchUp":     {flow.ScheduleOptions{CatchUp: 3 * time.Hour}, []string{"01", "03", "04", "05", "06"}},
		"Both":        {flow.ScheduleOptions{CatchUp: 3 * time.Hour, SkipOverlap: true}, []string{"01", "03", "04", "05", "06"}},
	} {
		t.Run(name, func(t *testing.T) {
			withEachStop(t, func(t *testing.T, f *fixture, stop func(*flow.Engine)) {
				var runs stepJournal
				e, operator := f.engine(flow.Options{}), f.engine(flow.Options{})
				flow.Register(e, "report", func(c *flow.Context, at time.Time) (int, error) {
					return 0, runs.do(c, at.Format("15"))
				}).ScheduleWith("report", scheduleEvery(time.Hour), scheduledTime, c.opts)
				f.clock.RunFor(t, 90*time.Minute, e)
				stop(e)
				f.clock.RunFor(t, 4*time.Hour, e)
				f.requireStoppedSchedules(operator, 1)

				require.NoError(t, operator.RestartSchedule(f.ctx(), "report"))
				require.NoError(t, operator.RestartSchedule(f.ctx(), "report"))
				f.requireStoppedSchedules(operator, 0)
				f.clock.RunFor(t, time.Hour, e)

				require.ElementsMatch(t, c.hours, runs.all())
			})
		})
	}
}

func TestStoppedScheduleMissesTimesAlthoughAnEngineRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachStop(t, func(t *testing.T, f *fixture, stop func(*flow.Engine)) {
		var runs stepJournal
		e := addSchedule(f, f.engine(flow.Options{LeaseFor: 24 * time.Hour}), &runs, scheduleEvery(time.Hour), scheduledTime)
		probe := registerProcedure(e, "probe", func(*flow.Context) error { return nil })
		f.drain(e)
		stop(e)
		f.run(e)
		result(f, start(f, probe, "the engine runs", 0))
		f.clock.Advance(210 * time.Minute)

		require.NoError(t, e.RestartSchedule(f.ctx(), "report"))

		pollUntil(f, "a missed time has a run", func() bool { return len(runs.all()) > 0 })
		require.Equal(t, []string{"report@2024-01-01T03:00:00Z"}, runs.all())
		_, err := e.Describe(f.ctx(), "report@2024-01-01T02:00:00Z")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
	})
}

func TestScheduleThatChangedWhileStoppedSkipsItsEarlierTimes(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachStop(t, func(t *testing.T, f *fixture, stop func(*flow.Engine)) {
		var runs stepJournal
		before, deployed := engineWithSchedule(f, &runs, monthlyOn(1)), engineWithSchedule(f, &runs, monthlyOn(5))
		f.clock.RunFor(t, untilDay(f, time.February, 6), before)
		stop(before)
		f.drain(deployed)

		require.NoError(t, deployed.RestartSchedule(f.ctx(), "report"))
		f.clock.RunFor(t, untilDay(f, time.March, 6), deployed)

		require.Equal(t, []string{"report@2024-02-01T00:00:00Z", "report@2024-03-05T00:00:00Z"}, runs.all())
	})
}

func TestChangeOfAStoppedScheduleAppliesFromItsFirstDeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachStop(t, testChangeWhileInactive)
}

func TestChangeOfAPausedScheduleAppliesFromItsFirstDeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		testChangeWhileInactive(t, f, func(e *flow.Engine) {
			_, err := e.Store().Pause(f.ctx(), "schedule report")
			require.NoError(t, err)
		})
	})
}

func testChangeWhileInactive(t *testing.T, f *fixture, stop func(*flow.Engine)) {
	var runs stepJournal
	deploy := func(month time.Month, day, scheduledDay int) *flow.Engine {
		f.clock.Advance(untilDay(f, month, day))
		e := f.engine(flow.Options{Retention: 365 * 24 * time.Hour})
		flow.Register(e, "report", func(c *flow.Context, at time.Time) (int, error) {
			return 0, runs.do(c, at.Format("Jan 2"))
		}).ScheduleWith("report", monthlyOn(scheduledDay), scheduledTime, flow.ScheduleOptions{CatchUp: 365 * 24 * time.Hour})
		f.drain(e)
		return e
	}
	continueOn := func(e *flow.Engine) {
		_, err := e.Store().Resume(f.ctx(), "schedule report")
		require.NoError(t, err)
		require.NoError(t, e.RestartSchedule(f.ctx(), "report"))
		f.drain(e)
	}

	stop(deploy(time.January, 2, 1))
	deploy(time.January, 6, 5) // before the planned time
	continueOn(deploy(time.March, 6, 5))
	require.ElementsMatch(t, []string{"Feb 5", "Mar 5"}, runs.all())

	stop(deploy(time.March, 7, 5))
	deploy(time.April, 10, 9) // after it
	continueOn(deploy(time.June, 10, 9))
	require.ElementsMatch(t, []string{"Feb 5", "Mar 5", "Apr 5", "May 9", "Jun 9"}, runs.all())

	stop(deploy(time.June, 11, 9))
	deploy(time.July, 10, 3)
	continueOn(deploy(time.July, 25, 20)) // a second change has its own deploy
	require.Equal(t, []string{"Jul 9"}, runs.all()[5:])

	survivor := deploy(time.July, 26, 20)
	stop(survivor)
	deploy(time.July, 27, 28) // and withdrawn
	f.clock.Advance(2 * time.Hour)
	f.drain(survivor)
	continueOn(deploy(time.September, 21, 20))
	require.ElementsMatch(t, []string{"Aug 20", "Sep 20"}, runs.all()[6:])

	stop(deploy(time.September, 22, 20))
	deploy(time.October, 21, 5)
	survivor = deploy(time.December, 10, 5)
	deploy(time.December, 11, 25) // withdrawn after it has replaced the record of the change
	deploy(time.December, 12, 20) // and this one has removed that record
	deploy(time.December, 13, 5)
	f.drain(survivor)
	continueOn(deploy(time.December, 14, 5))
	require.ElementsMatch(t, []string{"Oct 20", "Nov 5", "Dec 5"}, runs.all()[8:])
}

func TestRestartScheduleDiscardsADamagedCheckpoint(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := engineWithSchedule(f, &runs, scheduleEvery(time.Hour))
		f.drain(e)
		require.NoError(t, e.Cancel(f.ctx(), "schedule report"))
		f.drain(e)
		damaged, err := f.client.Database(f.db).Collection("flow_checkpoints").UpdateMany(f.ctx(), bson.M{}, bson.M{"$set": bson.M{"kind": 7}})
		require.NoError(t, err)
		require.EqualValues(t, 1, damaged.ModifiedCount)

		require.NoError(t, e.RestartSchedule(f.ctx(), "report"))
		f.clock.RunFor(t, time.Hour, e)

		require.Equal(t, []string{"report@2024-01-01T01:00:00Z"}, runs.all())
	})
}

func TestRestartedScheduleStillSkipsOverlaps(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := f.engine(flow.Options{})
		flow.Register(e, "report", func(c *flow.Context, _ time.Time) (int, error) {
			_ = runs.do(c, c.RunID())
			return 0, awaitBareSignal(c, "never")
		}).ScheduleWith("report", scheduleEvery(time.Hour), scheduledTime, flow.ScheduleOptions{SkipOverlap: true})
		f.clock.RunFor(t, 90*time.Minute, e)
		require.NoError(t, e.Terminate(f.ctx(), "schedule report", ""))
		f.clock.RunFor(t, time.Hour, e)

		require.NoError(t, e.RestartSchedule(f.ctx(), "report"))
		f.clock.RunFor(t, 3*time.Hour, e)

		require.Equal(t, []string{"report@2024-01-01T01:00:00Z"}, runs.all())
	})
}

func TestRestartScheduleRejectsOtherRuns(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "schedule meeting", func(*flow.Context) error { return nil }), "schedule meeting", 0)
		require.NoError(t, e.Terminate(f.ctx(), "schedule meeting", ""))

		require.ErrorIs(t, e.RestartSchedule(f.ctx(), "meeting"), mongostore.ErrNotFound)
		require.ErrorIs(t, e.RestartSchedule(f.ctx(), "missing"), mongostore.ErrNotFound)
		require.ErrorIs(t, e.RestartSchedule(f.ctx(), ""), mongostore.ErrInvalid)
		f.requireStoppedSchedules(e, 0)
	})
}

// hourlyReports returns the run IDs for the given hours after the fake clock's start.
func hourlyReports(hours ...int) (ids []string) {
	for _, hour := range hours {
		ids = append(ids, "report@"+time.Date(2024, 1, 1, hour, 0, 0, 0, time.UTC).Format(time.RFC3339))
	}
	return ids
}

// oneWorker has a lease that outlasts each advance of the clock.
var oneWorker = flow.Options{Workers: 1, LeaseFor: 24 * time.Hour, PollEvery: 10 * time.Millisecond}

// drainWhileBusy drains e, whose only worker is busy while d passes.
func drainWhileBusy(f *fixture, e *flow.Engine, d time.Duration) {
	slow := registerProcedure(e, "slow", func(c *flow.Context) error {
		return new(stepJournal).do(c, "work", func() { f.clock.Advance(d) })
	})
	f.drain(e)
	start(f, slow, "slow", 0)
	f.drain(e)
	f.drain(e)
}

// runBusy runs e, and returns once its only worker is in a step that lasts until stop.
func runBusy(f *fixture, e *flow.Engine) (stop func()) {
	var begun stepJournal
	ctx, cancel := context.WithCancel(context.Background())
	long := registerProcedure(e, "long", func(c *flow.Context) error {
		return begun.do(c, "work", func() { <-ctx.Done() })
	})
	f.drain(e)
	start(f, long, "long", 0)
	var running sync.WaitGroup
	running.Go(func() {
		if err := e.Run(ctx); err != nil {
			f.t.Errorf("Run: %v", err)
		}
	})
	stop = func() { cancel(); running.Wait() }
	f.t.Cleanup(stop)
	pollUntil(f, "the worker is busy", func() bool { return len(begun.all()) > 0 })
	return stop
}

func storedRunIDs(f *fixture, e *flow.Engine, workflow string) (ids []string) {
	page, err := e.Store().List(f.ctx(), mongostore.ListOptions{DefinitionID: workflow})
	require.NoError(f.t, err)
	for _, run := range page.Items {
		ids = append(ids, run.ID)
	}
	slices.Sort(ids)
	return ids
}

// awaitPlan waits until a schedule's run has stored that its next time is the given hour.
func awaitPlan(f *fixture, e *flow.Engine, name string, hour int) {
	want := "sleep " + time.Date(2024, 1, 1, hour, 0, 0, 0, time.UTC).Format(time.RFC3339)
	pollUntil(f, name+" plans "+want, func() bool {
		return slices.ContainsFunc(f.describe(e, "schedule "+name).Pending, func(call flow.Pending) bool { return call.Name == want })
	})
}

// addWitness adds an hourly schedule. An engine checks its schedules in order, so the plan of the witness shows
// that it has checked the earlier ones.
func addWitness(e *flow.Engine) {
	registerProcedure(e, "witness", func(*flow.Context) error { return nil }).
		Schedule("witness", scheduleEvery(time.Hour), func(time.Time) int { return 0 })
}

func TestScheduleRunsEachTimeThatPassedDuringDrain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		const times = 105 // more than one activation starts
		drainWhileBusy(f, addSchedule(f, f.engine(oneWorker), &runs, scheduleEvery(time.Minute), scheduledTime), times*time.Minute)
		require.Len(t, runs.all(), times)
	})
}

func TestScheduleSkipsOnlyTheTimesThatCannotStart(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := addSchedule(f, f.engine(oneWorker), &runs, scheduleEvery(time.Hour), func(at time.Time) time.Time {
			switch at.Hour() {
			case 2, 6:
				panic("bug")
			case 3:
				return at.AddDate(10000, 0, 0) // cannot be encoded
			}
			return at
		})
		start(f, registerProcedure(e, "other", func(*flow.Context) error { return nil }), hourlyReports(4)[0], 0)

		drainWhileBusy(f, e, 6*time.Hour)
		require.ElementsMatch(t, hourlyReports(1, 5), runs.all())
		f.requireStatus(e, "schedule report", "RETRYING")

		require.NoError(t, e.Delete(f.ctx(), hourlyReports(5)[0]))
		f.clock.RunFor(t, time.Minute, engineWithSchedule(f, &runs, scheduleEvery(time.Hour)))
		require.ElementsMatch(t, hourlyReports(1, 5, 6), runs.all())
	})
}

func TestScheduleLosesNoTimeIfItsBusyEngineStops(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		busy := addSchedule(f, f.engine(oneWorker), &runs, scheduleEvery(time.Hour), scheduledTime)
		stop := runBusy(f, busy)
		for hour := 1; hour <= 6; hour++ {
			f.clock.Advance(time.Hour)
			pollUntil(f, "the run is stored", func() bool { return len(storedRunIDs(f, busy, "report")) == hour })
		}
		stop()

		f.clock.RunFor(t, time.Hour, engineWithSchedule(f, &runs, scheduleEvery(time.Hour)))

		require.ElementsMatch(t, hourlyReports(1, 2, 3, 4, 5, 6, 7), runs.all())
	})
}

func TestScheduleDoesNotRestartADeletedRunOfABusyEngine(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		busy := addSchedule(f, f.engine(oneWorker), &runs, scheduleEvery(time.Hour), scheduledTime)
		stop := runBusy(f, busy)
		f.clock.Advance(2 * time.Hour)
		awaitPlan(f, busy, "report", 3)
		require.NoError(t, busy.Terminate(f.ctx(), hourlyReports(2)[0], "unwanted"))
		require.NoError(t, busy.Delete(f.ctx(), hourlyReports(2)[0]))
		stop()

		f.clock.RunFor(t, time.Hour, engineWithSchedule(f, &runs, scheduleEvery(time.Hour)))

		require.ElementsMatch(t, hourlyReports(1, 3), runs.all())
	})
}

func TestBusyEngineStartsNoRunsOfAStoppedOrChangedSchedule(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const id = "schedule report"
	for name, change := range map[string]func(*fixture, *flow.Engine) error{
		"cancelled":  func(f *fixture, e *flow.Engine) error { return e.Cancel(f.ctx(), id) },
		"terminated": func(f *fixture, e *flow.Engine) error { return e.Terminate(f.ctx(), id, "") },
		"deleted": func(f *fixture, e *flow.Engine) error {
			require.NoError(f.t, e.Terminate(f.ctx(), id, ""))
			return e.Delete(f.ctx(), id)
		},
		"changed": func(f *fixture, _ *flow.Engine) error {
			other := engineWithSchedule(f, new(stepJournal), monthlyOn(5))
			addWitness(other)
			_, err := other.Drain(f.ctx())
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e := addSchedule(f, f.engine(oneWorker), new(stepJournal), scheduleEvery(time.Hour), scheduledTime)
				addWitness(e)
				runBusy(f, e)
				require.NoError(t, change(f, e))
				f.clock.Advance(2 * time.Hour)
				awaitPlan(f, e, "witness", 3)
				require.Empty(t, storedRunIDs(f, e, "report"))
			})
		})
	}
}

func TestScheduleRunsOnlyTheLatestTimeOfAPause(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := addSchedule(f, f.engine(oneWorker), &runs, scheduleEvery(time.Hour), scheduledTime)
		addWitness(e)
		runBusy(f, e)
		_, err := e.Store().Pause(f.ctx(), "schedule report")
		require.NoError(t, err)
		f.clock.Advance(3 * time.Hour)
		awaitPlan(f, e, "witness", 4)
		require.Empty(t, storedRunIDs(f, e, "report"))

		_, err = e.Store().Resume(f.ctx(), "schedule report")
		require.NoError(t, err)
		f.clock.Advance(time.Hour)
		awaitPlan(f, e, "report", 5)

		require.Equal(t, hourlyReports(4), storedRunIDs(f, e, "report"))
	})
}

func TestBusyEngineSurvivesPanicsOfASchedule(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var isBroken atomic.Bool
		next := func(last time.Time) time.Time {
			if isBroken.Load() {
				panic("bug in next")
			}
			return scheduleEvery(time.Hour)(last)
		}
		e := addSchedule(f, f.engine(oneWorker), new(stepJournal), next, func(time.Time) time.Time { panic("bug in in") })
		addWitness(e)
		runBusy(f, e)
		f.clock.Advance(2 * time.Hour)
		awaitPlan(f, e, "witness", 3)
		isBroken.Store(true)
		f.clock.Advance(time.Hour)
		awaitPlan(f, e, "witness", 4)
	})
}

func TestChangedScheduleSkipsNoTimeOnAnEngineThatIsBusyFromItsStart(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var runs, begun stepJournal
		old := engineWithSchedule(f, &runs, monthlyOn(5))
		f.drain(old)
		opts := oneWorker
		opts.StopTimeout = time.Millisecond
		e := addSchedule(f, f.engine(opts), &runs, scheduleEvery(time.Hour), scheduledTime)
		start(f, registerFunc(e, funcOfOneStep(func(ctx context.Context) error { begun.add("work"); <-ctx.Done(); return nil })), "long", 0)
		f.clock.Advance(90 * time.Minute)
		f.run(e)
		pollUntil(f, "the worker is busy", func() bool { return len(begun.all()) > 0 })

		f.clock.Advance(3 * time.Hour)
		awaitPlan(f, e, "report", 5)

		require.Equal(t, hourlyReports(2, 3, 4), storedRunIDs(f, e, "report"))
	})
}

var (
	skipping = gatedSchedule{ScheduleOptions: flow.ScheduleOptions{SkipOverlap: true}}
	serial   = gatedSchedule{ScheduleOptions: flow.ScheduleOptions{SkipOverlap: true, CatchUp: 3 * time.Hour}}
)

func TestSkipOverlapSkipsAndLogsTimesWhileThePreviousRunIsUnfinished(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := skipping.deploy(f)
		p.pass(time.Hour)
		p.pass(time.Hour)
		require.Contains(t, p.log.String(), "last=2024-01-01T02:00:00.000Z count=1 previous=report@2024-01-01T01:00:00Z")

		f.clock.Advance(150 * time.Minute)
		p = skipping.deploy(f)
		require.Contains(t, p.log.String(), "first=2024-01-01T03:00:00.000Z last=2024-01-01T04:00:00.000Z count=2")
		p.finish(1)
		p.requireRuns(1)

		p.pass(30 * time.Minute)
		p.finish(5)
		p.pass(3 * time.Hour)
		p.requireRuns(1, 5, 8)
		require.Contains(t, p.log.String(), "count=2 next=report@2024-01-01T08:00:00Z")
	})
}

func TestSkipOverlapSkipsATimeThatThePreviousRunKeptFromAWorker(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(oneWorker)
		registerProcedure(e, "report", func(c *flow.Context) error {
			if c.RunID() != hourlyReports(1)[0] {
				return nil
			}
			return new(stepJournal).do(c, "work", func() { f.clock.Advance(90 * time.Minute) })
		}).ScheduleWith("report", scheduleEvery(time.Hour), func(time.Time) int { return 0 }, skipping.ScheduleOptions)

		f.clock.RunFor(t, 3*time.Hour, e)

		require.Equal(t, hourlyReports(1, 3), storedRunIDs(f, e, "report"))
	})
}

func TestSkipOverlapContinuesAfterARunHasTimedOut(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		g := skipping
		g.Start.Timeout = 90 * time.Minute
		p := g.deploy(f)

		f.clock.RunFor(t, 3*time.Hour, p.Engine)

		f.requireStatus(p.Engine, hourlyReports(1)[0], "CANCELLED")
		p.requireRuns(1, 3)
	})
}

// freezeAtStart returns once an engine has chosen the run for 01:00 and lost its lease, at 02:00:01. The engine starts that run
// when it is thawed.
func freezeAtStart(f *fixture) *freezingProcess {
	skipping.deploy(f)
	f.clock.Advance(time.Hour)
	p, g := newFreezingProcessOn(f, f.client, 1), skipping
	g.in = func(at time.Time) time.Time { p.freeze(); return at }
	g.addTo(p.Engine)
	require.True(f.t, p.drainUntilFrozen(1))
	return p
}

func TestSkipOverlapKeepsItsChoiceAfterACrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		frozen := freezeAtStart(f)

		p := skipping.deploy(f)
		frozen.thaw()

		p.pass(time.Hour)
		p.requireRuns(1)
	})
}

func TestSkipOverlapKeepsItsChoiceAfterACrashAndAChangeOfNext(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		freezeAtStart(f)
		g := skipping
		g.next = scheduleEvery(90 * time.Minute)

		p := g.deploy(f)
		p.finish(1)
		p.pass(time.Hour)

		p.requireRuns(1, 3)
		require.NotContains(t, p.log.String(), "skipped")
	})
}

func TestSkipOverlapStartsNothingAfterALostLease(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		skipping.deploy(f)
		f.clock.Advance(time.Hour)
		var hasFrozen atomic.Bool
		frozen, g := newFreezingProcessOn(f, f.client, 1), skipping
		g.next = func(last time.Time) time.Time {
			if last.Hour() == 1 && countStoredCheckpoints(f, "schedule report") > 0 && !hasFrozen.Swap(true) { // while it chooses
				frozen.freeze()
			}
			return scheduleEvery(time.Hour)(last)
		}
		g.addTo(frozen.Engine)
		require.True(t, frozen.drainUntilFrozen(1))

		p := skipping.deploy(f)
		frozen.thaw()

		p.requireRuns(2)
	})
}

func TestSkipOverlapIgnoresADeletedRunAndAnotherWorkflowsRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := skipping.deploy(f)
		start(f, registerProcedure(p.Engine, "other", func(c *flow.Context) error { return awaitBareSignal(c, "x") }), hourlyReports(2)[0], 0)
		p.pass(time.Hour)
		p.finish(1)
		require.NoError(t, p.Delete(f.ctx(), hourlyReports(1)[0]))

		p.pass(time.Hour)
		f.requireStatus(p.Engine, "schedule report", "RETRYING")
		p.pass(time.Hour)

		p.requireRuns(3)
		require.Contains(t, p.log.String(), "its run cannot be started")
	})
}

func TestSkipOverlapIsBlockedByADamagedRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := skipping.deploy(f)
		p.pass(time.Hour)
		runs, id := f.client.Database(f.db).Collection("flow_executions"), hourlyReports(1)[0]
		_, err := runs.UpdateByID(f.ctx(), id, bson.M{"$set": bson.M{"data": "{"}})
		require.NoError(t, err)

		p.pass(time.Hour)
		require.Contains(t, f.describe(p.Engine, "schedule report").Summary.Outcome, id)

		_, err = runs.DeleteOne(f.ctx(), bson.M{"_id": id})
		require.NoError(t, err)
		p.pass(time.Minute)
		p.requireRuns(2)
	})
}

func TestSkipOverlapRespectsARunFromBeforeItWasSet(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		gatedSchedule{}.deploy(f).pass(time.Hour)
		stored, err := f.engine(flow.Options{}).Store().Inspect(f.ctx(), "schedule report")
		require.NoError(t, err)
		require.NotContains(t, string(stored.Data), "chosen_time")

		p := skipping.deploy(f)
		p.pass(time.Hour)
		p.pass(time.Hour)

		p.requireRuns(1)
	})
}

func TestSkipOverlapStartsNoRunWithoutAWorker(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		busy := skipping.newProcess(f, oneWorker)
		addWitness(busy.Engine)
		stop := runBusy(f, busy.Engine)
		f.clock.Advance(3 * time.Hour)
		awaitPlan(f, busy.Engine, "witness", 4)
		busy.requireRuns()
		stop()

		p := skipping.newProcess(f, flow.Options{})
		addWitness(p.Engine)
		p.pass(0)
		p.requireRuns(3)
	})
}

func TestSerialCatchUpWaitsForEachRunAndDropsOldTimes(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		serial.deploy(f)
		f.clock.Advance(270 * time.Minute)
		p := serial.deploy(f)
		p.requireRuns(2)
		require.Equal(t, "previous run "+hourlyReports(2)[0], f.describe(p.Engine, "schedule report").Summary.ActivePath)

		p.finish(2)
		p.pass(time.Second)
		p.requireRuns(2, 3)

		p.pass(4 * time.Hour)
		p = serial.deploy(f)
		p.finish(3)
		p.pass(time.Minute)
		p.requireRuns(2, 3, 6)
		require.Contains(t, p.log.String(), "first=2024-01-01T04:00:00.000Z last=2024-01-01T05:00:00.000Z count=2")
	})
}

func TestSerialCatchUpPollsLessOftenAndStoresNoHistory(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		g := serial
		g.next = withJitter(time.Hour, 5*time.Minute)
		p := g.deploy(f)
		p.pass(70 * time.Minute)
		p.pass(time.Hour)

		for _, tt := range []struct{ passed, interval time.Duration }{
			{time.Second, time.Second}, {99 * time.Second, 10 * time.Second}, {time.Hour, time.Minute},
		} {
			p.pass(tt.passed)
			require.Equal(t, tt.interval, f.describe(p.Engine, "schedule report").Pending[0].Until.Sub(f.clock.Now()))
		}
		require.EqualValues(t, 1, countStoredCheckpoints(f, "schedule report"))
	})
}

func TestSerialCatchUpIsCancelledWhileItWaits(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := serial.deploy(f)
		p.pass(2 * time.Hour)

		require.NoError(t, p.Cancel(f.ctx(), "schedule report"))
		p.pass(0)

		f.requireStatus(p.Engine, "schedule report", "CANCELLED")
		f.requireStatus(p.Engine, hourlyReports(1)[0], "WAITING")
	})
}

func TestRestartScheduleRestartsOneThatANewPrimaryDoesNotShowAsStoppedYet(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		worker := f.engine(flow.Options{})
		w := flow.Register(worker, "report", func(*flow.Context, time.Time) (int, error) { return 0, nil })
		w.Schedule("hourly", func(after time.Time) time.Time { return after.Truncate(time.Hour).Add(time.Hour) }, func(at time.Time) time.Time {
			return at
		})
		f.drain(worker)
		operator, _, stale := f.engineBeforeFailover()
		require.NoError(t, worker.Terminate(f.ctx(), "schedule hourly", ""))

		stale.FailOver()

		require.NoError(t, operator.RestartSchedule(f.ctx(), "hourly"))
		f.drain(worker)
		f.requireStatus(worker, "schedule hourly", "WAITING")
	})
}
