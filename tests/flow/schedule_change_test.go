package flow_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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
