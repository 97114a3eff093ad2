package main

import (
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestParseCutoff(t *testing.T) {
	t.Parallel()
	now := time.Date(2026, 2, 1, 0, 0, 0, 0, time.UTC)
	const day = dayLength
	for want, texts := range map[time.Duration][]string{
		0:               {"0", "0s", "-0d", "2026-02-01"},
		6 * time.Minute: {"6m", "6 min", "6 Minutes", "0.1h"},
		12 * time.Hour:  {"12H", ".5d", "2026-01-31T12:00:00Z", "2026-01-31 12:00:00Z", "2026-01-31T14:00:00.000+02:00"},
		day:             {"2026-01-31", " 2026-01-31\r"},
		36 * time.Hour:  {"1d12h", "1d 12h", "1.5d", "1 day, 12 hours", "1 day and 12 hours", "36h"},
		14 * day:        {"2w", "2 weeks", "+14d"},
		90 * day:        {"90 days", "90\u00a0days", "90D", "90 days ago"},
		36_500 * day:    {"36500d"},
	} {
		for _, text := range texts {
			cutoff, err := parseCutoff(text, now)
			require.NoError(t, err, text)
			require.Equal(t, want, now.Sub(cutoff), text)
		}
	}
	for want, texts := range map[error][]string{
		errDurationSyntax:   {"", "d", "soon", "5x", "1d-2h", "1e3s", "--1h", "NaNd"},
		errDurationUnit:     {"30", "1h30", "1 000d", "20260131"},
		errDurationNegative: {"-5h", "-1d"},
		errDurationRange:    {"99999999d", "15251w", "100000d100000d", "99999999999999999999s", "0001-01-01"},
		errDurationCalendar: {"6mo", "6 months", "1y", "1y6m"},
		errDurationCapitalM: {"6M", "1H30M"},
		errDurationComma:    {"1,5d", "1,000d"},
		errDateSyntax: {
			"2026-02-30", "31/01/2026", "31.01.2026", "2026-01", "26-01-31", "2026-01-31 25:00:00Z", "2026-01-31 12:00 CET",
			"2026-01-31T12:00:00", "2026-01-31T12:00Z", "2026-01-31 07:00:00 -0500", "2026-01-31 12:00 UTC",
		},
		errDateInFuture: {"2026-02-02", "2026-02-01T00:00:00-01:00"},
	} {
		for _, text := range texts {
			_, err := parseCutoff(text, now)
			require.ErrorIs(t, err, want, text)
		}
	}
}

func TestFormatDuration(t *testing.T) {
	t.Parallel()
	for d, want := range map[time.Duration]string{
		-time.Hour: "0s", time.Second - 1: "0s", 59500 * time.Millisecond: "59s", time.Minute: "1m", 90 * time.Second: "1m 30s",
		time.Hour + time.Second: "1h", 2*time.Hour - 1: "1h 59m", 47*time.Hour + 58*time.Minute: "1d 23h", 48 * time.Hour: "2d", maxDuration: "106751d 23h",
	} {
		require.Equal(t, want, formatDuration(d))
	}
}

func FuzzParseDuration(f *testing.F) {
	f.Add("1d12h")
	f.Fuzz(checkDurationText)
}

func TestRandomDurations(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	numbers := []string{"0", "1", "36", "1.5", ".25", "7.", "106751", "2562047", "9223372036854775807", "", "-", "+", " ", ",", "2026-01-31"}
	units := []string{"ns", "µs", "ms", "s", "m", "h", "d", "w", " days", "M", "", " "}
	for range 5000 {
		var text strings.Builder
		for range 1 + random.IntN(3) {
			text.WriteString(numbers[random.IntN(len(numbers))] + units[random.IntN(len(units))])
		}
		checkDurationText(t, text.String())
	}
}

// checkDurationText checks that Go durations keep their meaning, and that printed durations can be read back.
func checkDurationText(t *testing.T, text string) {
	now := time.Date(2026, 2, 1, 0, 0, 0, 0, time.UTC)
	cutoff, err := parseCutoff(text, now)
	d := now.Sub(cutoff)
	if want, goErr := time.ParseDuration(text); goErr == nil && want >= 0 {
		require.NoError(t, err, text)
		require.Equal(t, want, d, text)
	}
	if err != nil {
		return
	}
	require.GreaterOrEqual(t, d, time.Duration(0), text)
	spelled, err := parseDuration(spellDuration(d))
	require.NoError(t, err, text)
	require.Equal(t, d, spelled, text)
	short, err := parseDuration(formatDuration(d))
	require.NoError(t, err, text)
	require.True(t, short <= d && d-short < max(d/24, time.Second), "%s is printed as %s", d, short)
}
