package flow_test

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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
