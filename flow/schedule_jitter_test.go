package flow_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// hourlyWithJitter returns another time, a little after the next hour, on each call.
func hourlyWithJitter() func(time.Time) time.Time {
	var calls atomic.Int64
	return func(last time.Time) time.Time {
		return scheduleEvery(time.Hour)(last).Add(20*time.Minute - time.Duration(calls.Add(1)%1000)*time.Second)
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
	onEachServer(t, func(t *testing.T, f *fixture) {
		next := hourlyWithJitter()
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
	onEachServer(t, func(t *testing.T, f *fixture) {
		f.drain(engineWithSchedule(f, new(stepJournal), monthlyOn(5)))
		f.clock.Advance(150 * time.Minute)

		e := engineWithSchedule(f, new(stepJournal), hourlyWithJitter())
		f.clock.RunFor(t, 2*time.Hour, e)

		require.Equal(t, []int{3, 4}, hoursOf(t, storedRunIDs(f, e, "report")))
	})
}
