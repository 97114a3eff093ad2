package admin

import (
	"errors"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// ExecutionIDOf returns the ID of the execution that holds an entry.
func ExecutionIDOf(e mongostore.Entry) string {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		return e.ExecutionID
	case mongostore.SpawnEntry:
		return e.ParentID
	case mongostore.Timer:
		return e.ExecutionID
	}
	return ""
}

// ExecutionIDOfEntryID extracts the execution ID from an entry ID, or returns "" if id is not an entry ID.
func ExecutionIDOfEntryID(id string) string {
	kind, rest, _ := strings.Cut(id, ":")
	parts := strings.Split(rest, ":")
	suffixParts := 1 // an event or spawn ID ends with a sequence number
	if kind == "timeout" {
		suffixParts = 2 // a timer ID normally ends with ":PATH:FIRE_TIME"
		if colons, err := strconv.Atoi(parts[len(parts)-1]); err == nil && colons > 0 {
			suffixParts = 3 + min(colons, len(parts)) // it ends with ":PATH:FIRE_TIME:N" if PATH has N colons; see Timer.EntryID
		}
	}
	if suffixParts >= len(parts) {
		return ""
	}
	return strings.Join(parts[:len(parts)-suffixParts], ":")
}

// ManualCause returns the cause to store when an operator dead-letters an entry or a delivery. It has both prefix and
// the handler's last error, so that a search for either finds the dead letter.
func ManualCause(prefix, lastError string) error {
	switch {
	case lastError == "":
		return errors.New(prefix)
	case strings.HasPrefix(lastError, prefix): // a requeued delivery keeps its cause as its last error
		return errors.New(lastError)
	}
	return errors.New(prefix + ": " + lastError)
}

// PendingEntries returns an execution's undelivered entries in delivery order.
func PendingEntries(in *mongostore.Inspection) (all []mongostore.Entry) {
	for _, e := range in.Spawns {
		all = append(all, e)
	}
	for _, e := range in.Outbox {
		all = append(all, e)
	}
	for _, e := range in.Timers {
		all = append(all, e)
	}
	return all
}

// OverdueAfter is how long work must have been due to be reported as overdue. A few seconds are normal.
const OverdueAfter = time.Minute

// ParseStepTime returns the time in a field of a trace step, or the zero time if the field is not a timestamp. A
// timestamp has a name such as "ts", and holds a BSON date or a Unix time in any unit from seconds to nanoseconds.
func ParseStepTime(field bson.RawElement) time.Time {
	if !slices.Contains([]string{"at", "ts", "time", "timestamp", "when"}, strings.ToLower(field.Key())) {
		return time.Time{}
	}
	n, _ := field.Value().AsFloat64OK()
	for _, perSecond := range []float64{1, 1e3, 1e6, 1e9} {
		// The unit is unknown, so accept the one that gives a time from the year 2001 to 2286. At most one unit can do so. A number up to 1e11 is
		// too small for any unit but seconds, so seconds are accepted up to that value, which is in the year 5138.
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
		if date, ok := field.Value().TimeOK(); ok && !date.IsZero() && index < 0 {
			index = i
			at = date
		}
	}
	return index, at
}
