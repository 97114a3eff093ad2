package flow_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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
