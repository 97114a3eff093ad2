package cron_test

import (
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow/cron"
)

// tests/interop compares random expressions with an independent implementation.

const minuteLayout = "2006-01-02T15:04Z07:00"

// requireTimes checks the consecutive times of spec. The first of times is the argument.
func requireTimes(t *testing.T, spec string, loc *time.Location, times string) {
	t.Helper()
	next, err := cron.Parse(spec, loc)
	require.NoError(t, err, spec)
	want := strings.Fields(times)
	at, err := time.Parse(minuteLayout, want[0])
	require.NoError(t, err)
	got := []string{want[0]}
	for range want[1:] {
		at = next(at.UTC())
		got = append(got, at.Format(minuteLayout))
	}
	require.Equal(t, want, got, "%q in %v", spec, loc)
}

func TestExpressions(t *testing.T) {
	t.Parallel()
	for spec, times := range map[string]string{ // 2024-01-01 is a Monday
		"@yearly":            "2024-01-01T00:00Z 2025-01-01T00:00Z",
		"@annually":          "2024-01-01T00:00Z 2025-01-01T00:00Z",
		"@monthly":           "2024-01-01T00:00Z 2024-02-01T00:00Z",
		"@weekly":            "2024-01-01T00:00Z 2024-01-07T00:00Z",
		" @daily\n":          "2024-01-01T00:00Z 2024-01-02T00:00Z",
		"@midnight":          "2024-01-01T00:00Z 2024-01-02T00:00Z",
		"@hourly":            "2024-01-01T00:00Z 2024-01-01T01:00Z",
		"5/25\t*  * * *":     "2024-01-01T00:00Z 2024-01-01T00:05Z 2024-01-01T00:30Z 2024-01-01T00:55Z 2024-01-01T01:05Z",
		"*/60 */24 * * *":    "2024-01-01T00:00Z 2024-01-02T00:00Z",
		"0 0 ? Feb FRI":      "2024-01-01T00:00Z 2024-02-02T00:00Z 2024-02-09T00:00Z",
		"0 0 31 * ?":         "2024-01-01T00:00Z 2024-01-31T00:00Z 2024-03-31T00:00Z",
		"0 0 3 * fri":        "2024-01-01T00:00Z 2024-01-03T00:00Z 2024-01-05T00:00Z",
		"0 0 */10 * fri":     "2024-01-01T00:00Z 2024-01-05T00:00Z 2024-01-11T00:00Z",
		"0 0 30 2 mon":       "2024-01-01T00:00Z 2024-02-05T00:00Z",
		"0 0 * * 7":          "2024-01-01T00:00Z 2024-01-07T00:00Z 2024-01-14T00:00Z",
		"0 0 * * 7-7":        "2024-01-01T00:00Z 2024-01-07T00:00Z 2024-01-14T00:00Z",
		"0 0 * * SAT-7":      "2024-01-01T00:00Z 2024-01-06T00:00Z 2024-01-07T00:00Z 2024-01-13T00:00Z",
		"0 0 * * SAT-SUN":    "2024-01-01T00:00Z 2024-01-06T00:00Z 2024-01-07T00:00Z 2024-01-13T00:00Z",
		"0 0 * * MON-SUN":    "2024-01-05T00:00Z 2024-01-06T00:00Z 2024-01-07T00:00Z 2024-01-08T00:00Z",
		"0 0 * * sun-sun":    "2024-01-01T00:00Z 2024-01-07T00:00Z 2024-01-14T00:00Z",
		"0 0 * * 3-0/4":      "2024-01-01T00:00Z 2024-01-03T00:00Z 2024-01-07T00:00Z",
		"0 0 * * 3-7/4":      "2024-01-01T00:00Z 2024-01-03T00:00Z 2024-01-07T00:00Z",
		"0 0 * * 3-7/3":      "2024-01-01T00:00Z 2024-01-03T00:00Z 2024-01-06T00:00Z 2024-01-10T00:00Z",
		"0 0 29 2 *":         "2092-03-01T00:00Z 2096-02-29T00:00Z 2104-02-29T00:00Z",
		"59 23 31 dec *":     "0001-01-01T00:00Z 0001-12-31T23:59Z",
		"0 9-17/8 * * 1-2,4": "2024-01-02T08:59Z 2024-01-02T09:00Z 2024-01-02T17:00Z 2024-01-04T09:00Z",
	} {
		requireTimes(t, spec, time.UTC, times)
	}
}

func TestInvalidArguments(t *testing.T) {
	t.Parallel()
	for reason, specs := range map[string][]string{
		"must have 5 fields": {"", " ", "* * * *", "0 * * * * *", "daily"},
		"zone separately":    {"TZ=0", "CRON_TZ=", " TZ=UTC * * * * *", "CRON_TZ=Europe/Berlin @daily"},
		"fixed interval":     {"@every 1h", "@every"},
		"unrecognized":       {"@", "@reboot", "@daily 5"},
		"never matches":      {"0 0 30 2 *", "* * 31 apr,jun ?"},
		"at most 1024 bytes": {strings.Repeat("1,", 1<<20) + "1 * * * *"},
		"minute: ":           {", * * * *", "1,,2 * * * *", "*-5 * * * *", "-1 * * * *", "*/0 * * * *", "1/2/3 * * * *", "\xff * * * *"},
		"day of week: ":      {"* * * * 1#2", "* * * * 1-7/0", "* * * * 1-7/8"},
		"must be at most 60": {"*/90 * * * *", "*/99999999999999999999 * * * *"},
		"within 0-59":        {"60 * * * *", "mon * * * *"},
		"within 0-23":        {"* 24 * * *", "* 22-2 * * *"},
		"within 1-31":        {"* * 32 * *", "* * 0 * *", "* * L * *", "* * 15W * *"},
		"within 1-12":        {"* * * 13 *", "* * * 0 *"},
		"within 0-7":         {"* * * * 8", "* * * * 8-9", "* * * * fri-mon", "* * * * 7-1", "* * * * monday", "* * * * x-7"},
	} {
		for _, spec := range specs {
			next, err := cron.Parse(spec, time.UTC)
			var invalid *mongostore.ValidationError
			require.ErrorAs(t, err, &invalid, "%.50q", spec)
			assert.Equal(t, "spec", invalid.Field)
			assert.Contains(t, invalid.Reason, reason, "%.50q", spec)
			assert.Nil(t, next)
		}
	}
	_, err := cron.Parse("@daily", nil)
	require.Equal(t, &mongostore.ValidationError{Field: "loc", Reason: "must not be nil"}, err)
}

func FuzzParse(f *testing.F) {
	f.Add("*/5 1-3,7 ? jan-mar 5-7/2", int64(1e9), uint8(0))
	f.Add("0 0 29 2 *", int64(1)<<55, uint8(1))
	f.Add("@hourly", int64(-1)<<55, uint8(2))
	locations := loadLocations(f)
	f.Fuzz(func(t *testing.T, spec string, seconds int64, location uint8) {
		next, err := cron.Parse(spec, locations[int(location)%len(locations)])
		if err != nil {
			require.ErrorIs(t, err, mongostore.ErrInvalid)
			return
		}
		at := time.Unix(seconds%(1<<56), 0) // two billion years
		require.True(t, next(at).After(at))
	})
}

func TestOtherPackagesDoNotImportTheParser(t *testing.T) {
	t.Parallel()
	args := []string{"list", "-deps", "../..", "..", "../../outbox", "../../monitor", "../../mongostoretest"}
	out, err := exec.CommandContext(t.Context(), "go", args...).CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NotContains(t, string(out), "robfig")
}
