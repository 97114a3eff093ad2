package cron_test

import (
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow/cron"
)

// loadLocation does not use the machine's time zones. The files are from Go's lib/time/zoneinfo.zip, and in the public domain.
func loadLocation(tb testing.TB, city string) *time.Location {
	data, err := os.ReadFile("testdata/" + city + ".tzif")
	require.NoError(tb, err)
	loc, err := time.LoadLocationFromTZData(city, data)
	require.NoError(tb, err)
	return loc
}

func loadLocations(tb testing.TB) (all []*time.Location) {
	for _, city := range []string{"New_York", "Berlin", "Lord_Howe", "Santiago"} {
		all = append(all, loadLocation(tb, city))
	}
	return all
}

func TestClockChanges(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ city, spec, times string }{
		// From 02:00 to 03:00, and from 02:00 to 01:00.
		{"New_York", "30 2 * * *", "2024-03-09T02:30-05:00 2024-03-10T03:00-04:00 2024-03-11T02:30-04:00"},
		{"New_York", "*/20 2,3 * * *", "2024-03-10T01:00-05:00 2024-03-10T03:00-04:00 2024-03-10T03:20-04:00"},
		{"New_York", "0 */2 * * *", "2024-03-10T00:00-05:00 2024-03-10T03:00-04:00 2024-03-10T04:00-04:00"},
		{"New_York", "30 * * * *", "2024-03-10T01:30-05:00 2024-03-10T03:30-04:00"},
		{"New_York", "30 1 * * *", "2024-11-02T01:30-04:00 2024-11-03T01:30-04:00 2024-11-04T01:30-05:00"},
		{"New_York", "30 1 * * *", "2024-11-03T01:10-05:00 2024-11-04T01:30-05:00"},
		{"New_York", "30 * * * *", "2024-11-03T00:30-04:00 2024-11-03T01:30-04:00 2024-11-03T01:30-05:00 2024-11-03T02:30-05:00"},
		{"New_York", "0 0 29 2 *", "2096-02-29T00:00-05:00 2104-02-29T00:00-05:00"},
		// From 02:00 to 03:00, and from 03:00 to 02:00.
		{"Berlin", "0 2 * * *", "2024-03-30T02:00+01:00 2024-03-31T03:00+02:00 2024-04-01T02:00+02:00"},
		{"Berlin", "0 2 * * *", "2024-10-26T02:00+02:00 2024-10-27T02:00+02:00 2024-10-28T02:00+01:00"},
		{"Berlin", "0 3 * * *", "2024-10-26T03:00+02:00 2024-10-27T03:00+01:00"},
		{"Berlin", "0 */2 * * *", "2024-10-27T00:00+02:00 2024-10-27T02:00+02:00 2024-10-27T04:00+01:00"},
		{"Berlin", "0 0-23 * * *", "2024-10-27T02:00+02:00 2024-10-27T02:00+01:00 2024-10-27T03:00+01:00"},
		{"Berlin", "0 12 * * *", "2040-12-30T12:00+01:00 2040-12-31T12:00+01:00 2041-01-01T12:00+01:00"},
		// From 02:00 to 02:30, and from 02:00 to 01:30.
		{"Lord_Howe", "15 2 * * *", "2024-10-05T02:15+10:30 2024-10-06T02:30+11:00 2024-10-07T02:15+11:00"},
		{"Lord_Howe", "@hourly", "2024-10-06T01:00+10:30 2024-10-06T03:00+11:00"},
		{"Lord_Howe", "45 1 * * *", "2024-04-06T01:45+11:00 2024-04-07T01:45+11:00 2024-04-08T01:45+10:30"},
		{"Lord_Howe", "*/30 * * * *", "2024-04-07T01:00+11:00 2024-04-07T01:30+11:00 2024-04-07T01:30+10:30 2024-04-07T02:00+10:30"},
		// From 00:00 to 01:00, and from 00:00 to 23:00 of the day before.
		{"Santiago", "@daily", "2024-09-07T00:00-04:00 2024-09-08T01:00-03:00 2024-09-09T00:00-03:00"},
		{"Santiago", "@weekly", "2024-09-01T00:00-04:00 2024-09-08T01:00-03:00 2024-09-15T00:00-03:00"},
		{"Santiago", "@daily", "2024-04-06T00:00-03:00 2024-04-07T00:00-04:00 2024-04-08T00:00-04:00"},
		{"Santiago", "30 23 * * *", "2024-04-05T23:30-03:00 2024-04-06T23:30-03:00 2024-04-07T23:30-04:00"},
		{"Santiago", "0 * * * sat", "2024-04-06T23:00-03:00 2024-04-06T23:00-04:00 2024-04-13T00:00-04:00"},
	} {
		requireTimes(t, tt.spec, loadLocation(t, tt.city), tt.times)
	}
}

// simulateClock reads the clock once a minute, as a cron daemon does, and returns the times at which a job runs.
func simulateClock(from, until time.Time, isFixed bool, matches func(hour, minute int) bool) (runs []time.Time) {
	read := func(t time.Time) time.Time {
		return time.Date(t.Year(), t.Month(), t.Day(), t.Hour(), t.Minute(), 0, 0, time.UTC)
	}
	for at, reached := from, read(from); at.Before(until); at = at.Add(time.Minute) {
		isDue := !isFixed && matches(at.Hour(), at.Minute())
		for isFixed && reached.Before(read(at)) {
			reached = reached.Add(time.Minute)
			isDue = isDue || matches(reached.Hour(), reached.Minute())
		}
		if isDue {
			runs = append(runs, at)
		}
	}
	return runs
}

func TestEveryArgumentAroundAClockChange(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		spec    string
		isFixed bool
		matches func(hour, minute int) bool
	}{
		{"* * * * *", false, func(int, int) bool { return true }},
		{"45 * * * *", false, func(_, minute int) bool { return minute == 45 }},
		{"0 */2 * * *", true, func(hour, minute int) bool { return hour%2 == 0 && minute == 0 }},
		{"*/20 23,0-2 * * *", true, func(hour, minute int) bool { return (hour == 23 || hour <= 2) && minute%20 == 0 }},
	} {
		for _, loc := range loadLocations(t) {
			next, err := cron.Parse(tt.spec, loc)
			require.NoError(t, err)
			change := time.Date(2024, 2, 1, 0, 0, 0, 0, loc)
			for range 2 {
				_, change = change.ZoneBounds()
				runs := simulateClock(change.Add(-4*time.Hour), change.Add(30*time.Hour), tt.isFixed, tt.matches)
				for minute := change.Add(-3 * time.Hour); minute.Before(change.Add(3 * time.Hour)); minute = minute.Add(time.Minute) {
					for _, at := range []time.Time{minute.Add(-1), minute, minute.Add(1)} {
						require.Equal(t, runs[slices.IndexFunc(runs, at.Before)], next(at), "%q after %v in %v", tt.spec, at, loc)
					}
				}
			}
		}
	}
}
