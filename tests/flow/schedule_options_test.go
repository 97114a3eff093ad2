package flow_test

import (
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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
