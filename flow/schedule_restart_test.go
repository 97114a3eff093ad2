package flow_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

func (f *fixture) requireStoppedSchedules(e *flow.Engine, want int) {
	f.t.Helper()
	stats, err := e.Stats(f.ctx())
	require.NoError(f.t, err)
	require.EqualValues(f.t, want, stats.StoppedSchedules)
}

func TestRestartScheduleSkipsTheTimesWhileItWasStopped(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e, operator := engineWithSchedule(f, &runs, scheduleEvery(time.Hour)), f.engine(flow.Options{})
		for _, stop := range []func() error{
			func() error { return operator.Cancel(f.ctx(), "schedule report") },
			func() error { return operator.Terminate(f.ctx(), "schedule report", "") },
		} {
			f.clock.RunFor(t, time.Hour, e)
			require.NoError(t, stop())
			f.clock.RunFor(t, 3*time.Hour, e)
			f.requireStoppedSchedules(operator, 1)
			require.NoError(t, operator.RestartSchedule(f.ctx(), "report"))
			require.NoError(t, operator.RestartSchedule(f.ctx(), "report"))
			f.requireStoppedSchedules(operator, 0)
		}
		f.clock.RunFor(t, time.Hour, e)

		require.Equal(t, []string{"report@2024-01-01T01:00:00Z", "report@2024-01-01T05:00:00Z", "report@2024-01-01T09:00:00Z"}, runs.all())
	})
}

func TestRestartedScheduleStillSkipsOverlaps(t *testing.T) {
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
