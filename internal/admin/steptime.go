package admin

import (
	"math"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// ParseStepTime returns the time in a field of a trace step, or the zero time if the field is not a timestamp. A
// timestamp has a name such as "ts", and holds a BSON date or a Unix time in any unit from seconds to nanoseconds.
func ParseStepTime(field bson.RawElement) time.Time {
	if !slices.Contains([]string{"at", "ts", "time", "timestamp", "when"}, strings.ToLower(field.Key())) {
		return time.Time{}
	}
	n, _ := field.Value().AsFloat64OK()
	for _, perSecond := range []float64{1, 1e3, 1e6, 1e9} {
		// The range is from 2001 to 2286, or to 5138 for seconds. The Python library harel stores seconds.
		if s := n / perSecond; s >= 1e9 && (s < 1e10 || n <= 1e11) {
			return time.UnixMicro(int64(math.Round(s * 1e6)))
		}
	}
	at, _ := field.Value().TimeOK()
	return at
}

// FindStepTime returns the index and the time of a step's first timestamp, or else of its first BSON date. The index
// is -1 if the step has neither.
func FindStepTime(fields []bson.RawElement) (index int, at time.Time) {
	index = -1
	for i, field := range fields {
		if stamp := ParseStepTime(field); !stamp.IsZero() {
			return i, stamp
		}
		if date, ok := field.Value().TimeOK(); ok && index < 0 {
			index, at = i, date
		}
	}
	return index, at
}
