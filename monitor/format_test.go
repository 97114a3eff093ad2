package monitor

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTimesAreRelative(t *testing.T) {
	t.Parallel()
	now := time.Date(2026, 3, 12, 9, 30, 0, 0, time.UTC)
	for d, want := range map[time.Duration]string{
		0: "just now", 999 * time.Millisecond: "just now", 59 * time.Second: "59 s ago", 119 * time.Second: "1 min 59 s ago", 2 * time.Minute: "2 min ago",
		119 * time.Minute: "1 h 59 min ago", 71 * time.Hour: "2 days 23 h ago", 48 * time.Hour: "2 days ago", 70 * 24 * time.Hour: "70 days ago", 731 * 24 * time.Hour: "2 years 1 day ago",
		-time.Minute: "in 1 min", -3 * time.Hour: "in 3 h", -47*time.Hour - 58*time.Minute: "in 1 day 23 h",
	} {
		require.Equal(t, want, timeView{now, now.Add(-d)}.Relative())
	}
	require.Equal(t, "2026-03-12 09:30:00.000 UTC", timeView{now, now.In(time.FixedZone("", 3600))}.Exact())
	require.False(t, timeView{requestTime: now}.IsSet())
}

func TestFormatCountCapsAtOneThousand(t *testing.T) {
	t.Parallel()
	for n, want := range map[int]string{0: "0", 999: "999", 1000: "1,000", 1001: "1,000+", 1 << 30: "1,000+"} {
		require.Equal(t, want, formatCount(n))
		require.Equal(t, want, formatCount(int64(n)))
	}
}

func TestEscapeLine(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]string{
		"": "", "a b": "a b", "a\nb\tc": `a\nb\tc`, "\x00\x1b[1m": `\x00\x1b[1m`, "\xff\xfe": `\xff\xfe`, "\ufffd": "\ufffd", "\u202etxt": `\u202etxt`, "量": "量",
		strings.Repeat("é", 201): strings.Repeat("é", 200) + "…", strings.Repeat("é", 200): strings.Repeat("é", 200),
	} {
		require.Equal(t, want, escapeAndTruncateLine(name))
	}
}

func FuzzFilterEscapingRoundTrips(f *testing.F) {
	for _, text := range []string{"", "%", "%25", "%2525", "a=b", "\r\n", "%0A", "a b"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		require.Equal(t, text, unescapeFilterValue(escapeFilterValue(text)))
		require.NotContains(t, escapeFilterValue(text), "\n")
	})
}
