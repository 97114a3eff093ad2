package interop

import (
	"math"
	"time"
)

// Seconds converts t to harel's time format: seconds since the Unix epoch, as a double.
func Seconds(t time.Time) float64 { return float64(t.Unix()) + float64(t.Nanosecond())/1e9 }

// TimeOf converts a harel timestamp to a time. Seconds(TimeOf(s)) equals s exactly, because doubles for
// present-day times are 238 ns apart.
func TimeOf(seconds float64) time.Time {
	whole, fraction := math.Modf(seconds)
	return time.Unix(int64(whole), int64(math.Round(fraction*1e9))).UTC()
}
