package flow_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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
