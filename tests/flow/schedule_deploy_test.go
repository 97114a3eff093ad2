package flow_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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
