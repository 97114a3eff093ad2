package document

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMicrosecondTimesRoundTrip(t *testing.T) {
	t.Parallel()
	for range 100_000 {
		at := time.UnixMicro(rand.Int64N(4_000_000_000_000_000)).UTC()
		require.Equal(t, at, Time(Seconds(at)))
	}
	for _, at := range []time.Time{time.Unix(0, 0).UTC(), time.UnixMicro(25).UTC(), time.UnixMicro(-1).UTC(), time.Date(1900, 1, 1, 0, 0, 0, 1000, time.UTC)} {
		require.Equal(t, at, Time(Seconds(at)))
	}
}

// For distant times, adjacent doubles are more than a microsecond apart.
func TestPrecisionOfDistantTimes(t *testing.T) {
	t.Parallel()
	for until, worst := range map[time.Time]time.Duration{
		time.Date(2242, 3, 16, 0, 0, 0, 0, time.UTC):  0,
		time.Date(2514, 5, 29, 0, 0, 0, 0, time.UTC):  time.Microsecond,
		time.Date(3058, 1, 1, 0, 0, 0, 0, time.UTC):   2 * time.Microsecond,
		time.Date(9999, 12, 31, 0, 0, 0, 0, time.UTC): 15 * time.Microsecond,
	} {
		off := time.Duration(0)
		for i := range 10_000 {
			at := until.Add(time.Duration(i) * time.Microsecond)
			off = max(off, Time(Seconds(at)).Sub(at).Abs())
		}
		require.Equal(t, worst, off, until)
	}
}

// The Python library harel requires a timer's stored time to equal the copy in its snapshot.
func TestArbitraryDoublesRoundTrip(t *testing.T) {
	t.Parallel()
	for range 100_000 {
		s := 1.6e9 + 0.6e9*rand.Float64()
		require.Equal(t, s, Seconds(Time(s)))
	}
	require.Equal(t, 1746053379.0389442, Seconds(Time(1746053379.0389442)))
}

func TestCurrentTimeRoundTripsToSameDouble(t *testing.T) {
	t.Parallel()
	for range 1000 {
		now := time.Now()
		s := Seconds(now)
		require.Equal(t, s, Seconds(Time(s)))
		require.InDelta(t, 0, now.Sub(Time(s)), float64(time.Microsecond/4))
	}
}

func TestFitsTimeRejectsOutOfRangeTimes(t *testing.T) {
	t.Parallel()
	for _, at := range []time.Time{{}, time.Date(10000, 1, 1, 0, 0, 0, 0, time.UTC), time.Date(9999, 12, 31, 23, 59, 59, 999_999_999, time.UTC),
		time.Date(0, 1, 1, 0, 0, 0, 0, time.UTC), time.Unix(1<<62, 0)} {
		require.False(t, FitsTime(at), at)
	}
	require.True(t, FitsTime(time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)))
}
