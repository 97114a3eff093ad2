package flow_test

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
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
