package flow_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// withJitter returns another time on each call: a little less than delay after the next multiple of every.
func withJitter(every, delay time.Duration) func(time.Time) time.Time {
	var calls atomic.Int64
	return func(last time.Time) time.Time {
		return scheduleEvery(every)(last).Add(delay - time.Duration(1+calls.Add(1)%200)*time.Second)
	}
}

func hoursOf(t *testing.T, runIDs []string) (hours []int) {
	for _, id := range runIDs {
		at, err := time.Parse("report@"+time.RFC3339, id)
		require.NoError(t, err)
		hours = append(hours, at.Hour())
	}
	return hours
}

func TestScheduleWithJitterLosesNoTimeIfItsBusyEngineStops(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		next := withJitter(time.Hour, 20*time.Minute)
		busy := addSchedule(f, f.engine(oneWorker), new(stepJournal), next, scheduledTime)
		addWitness(busy)
		stop := runBusy(f, busy)
		f.clock.Advance(30 * time.Minute)
		for hour := 1; hour <= 3; hour++ {
			f.clock.Advance(time.Hour)
			awaitPlan(f, busy, "witness", hour+1)
		}
		stop()
		f.clock.Advance(3 * time.Hour)

		e := engineWithSchedule(f, new(stepJournal), next)
		addWitness(e)
		f.clock.RunFor(t, time.Hour, e)

		require.Equal(t, []int{1, 2, 3, 6, 7}, hoursOf(t, storedRunIDs(f, e, "report")), "no engine ran at 4, 5 and 6")
	})
}

func TestChangeToAScheduleWithJitterAppliesFromTheDeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.drain(engineWithSchedule(f, new(stepJournal), monthlyOn(5)))
		f.clock.Advance(150 * time.Minute)

		e := engineWithSchedule(f, new(stepJournal), withJitter(time.Hour, 20*time.Minute))
		f.clock.RunFor(t, 2*time.Hour, e)

		require.Equal(t, []int{3, 4}, hoursOf(t, storedRunIDs(f, e, "report")))
	})
}

func TestScheduleWithJitterDoesNotCatchUpOnAPauseAfterARestart(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		busy := addSchedule(f, f.engine(oneWorker), new(stepJournal), withJitter(time.Hour, 5*time.Minute), scheduledTime)
		addWitness(busy)
		stop := runBusy(f, busy)
		_, err := busy.Store().Pause(f.ctx(), "schedule report")
		require.NoError(t, err)
		f.clock.Advance(185 * time.Minute)
		awaitPlan(f, busy, "witness", 4)
		_, err = busy.Store().Resume(f.ctx(), "schedule report")
		require.NoError(t, err)
		f.clock.Advance(85 * time.Minute)
		awaitPlan(f, busy, "witness", 5)
		stop()

		e := engineWithSchedule(f, new(stepJournal), withJitter(time.Hour, 15*time.Minute))
		addWitness(e)
		f.drain(e)

		require.Equal(t, []int{3, 4}, hoursOf(t, storedRunIDs(f, e, "report")))
	})
}

// Two short intervals end before the long one that was planned, although the schedule has not changed.
func TestScheduleWithRandomIntervalsRunsTheLatestMissedTime(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.drain(engineWithSchedule(f, new(stepJournal), withJitter(time.Second, 80*time.Minute)))
		f.clock.Advance(6*time.Hour - time.Minute)

		e := engineWithSchedule(f, new(stepJournal), withJitter(time.Second, 35*time.Minute))
		f.drain(e)

		require.Equal(t, []int{5}, hoursOf(t, storedRunIDs(f, e, "report")))
	})
}

func TestScheduleWithJitterKeepsATimeJustBeforeItsBusyEngineStops(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		busy := addSchedule(f, f.engine(oneWorker), new(stepJournal), withJitter(time.Hour, 20*time.Minute), scheduledTime)
		addWitness(busy)
		stop := runBusy(f, busy)
		f.clock.Advance(2 * time.Hour)
		awaitPlan(f, busy, "witness", 3)
		f.clock.Advance(9 * time.Second) // too short for another record of the engine
		stop()
		f.clock.Advance(150 * time.Minute)

		var calls atomic.Int64
		e := engineWithSchedule(f, new(stepJournal), func(last time.Time) time.Time {
			return scheduleEvery(time.Hour)(last).Add(time.Duration(1+calls.Add(1)%8) * time.Second)
		})
		addWitness(e)
		f.drain(e)

		require.Equal(t, []int{1, 2, 4}, hoursOf(t, storedRunIDs(f, e, "report")))
	})
}
