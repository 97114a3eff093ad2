package document

import (
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// TimeTolerance is how far apart, in seconds, two stored times may be and still count as equal. It has an
// effect only on times near 1970. For present-day times, adjacent float64 values are already 238 ns apart.
const TimeTolerance = 1e-9

// Seconds converts t to Unix seconds. It picks the nearest double, as the Python library harel does.
func Seconds(t time.Time) float64 {
	const maxExactSeconds = 9_000_000_000 // below this many seconds, a double holds every microsecond count exactly
	if s := t.Unix(); -maxExactSeconds < s && s < maxExactSeconds && t.Nanosecond()%1000 == 0 {
		return float64(t.UnixMicro()) / 1e6
	}
	return float64(t.Unix()) + float64(t.Nanosecond())/1e9
}

// Time converts stored Unix seconds, which must satisfy FitsSeconds, to a time. Storing that time again must
// yield the same float64, because the Python library harel shares the database and compares times for
// equality. So Time rounds to the microsecond if that preserves the float64, and otherwise to the nanosecond.
func Time(s float64) time.Time {
	whole, fraction := math.Modf(s)
	micro := time.Unix(int64(whole), int64(math.Round(fraction*1e6))*1000).UTC()
	if Seconds(micro) == s {
		return micro
	}
	return time.Unix(int64(whole), int64(math.Round(fraction*1e9))).UTC()
}

// Storable times lie strictly between the start of year 1 and the end of year 9999. The zero time means
// "none", and the last instants of 9999 would round up to the year 10000. Other times are refused, because workers would never find
// work that is due then.
const (
	minUnixSeconds = -62135596800
	maxUnixSeconds = 253402300800
)

// FitsTime reports whether t can be stored.
func FitsTime(t time.Time) bool {
	whole := t.Unix() // check whole seconds first, because extreme times overflow a microsecond count
	return whole >= minUnixSeconds && whole < maxUnixSeconds && FitsSeconds(Seconds(t))
}

// FitsSeconds reports whether s is a storable Unix time.
func FitsSeconds(s float64) bool { return s > minUnixSeconds && s < maxUnixSeconds }

// ReadSeconds decodes Unix seconds from a double or an integer, and reports whether the time is valid.
func ReadSeconds(v bson.RawValue) (float64, bool) {
	if v.Type == bson.TypeDouble {
		s, ok := v.DoubleOK()
		return s, ok && FitsSeconds(s)
	}
	n, ok := rawbson.WholeNumber(v)
	return float64(n), ok && FitsSeconds(float64(n))
}

func timeWithinToleranceFilter(at float64) bson.D {
	return bson.D{e("$gte", at-TimeTolerance), e("$lte", at+TimeTolerance)}
}
