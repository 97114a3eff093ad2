package mongotest

import (
	"slices"
	"time"
)

// FixedClock is a clock that always returns the same time, which may be the zero time.
type FixedClock time.Time

// Now returns the clock's time.
func (c FixedClock) Now() time.Time { return time.Time(c) }

// NilError returns a non-nil error that holds a nil pointer. Its Error method panics.
func NilError() error { return (*textError)(nil) }

type textError struct{ text string }

func (e *textError) Error() string { return e.text }

// Except returns the IDs that are not excluded, in their order.
func Except(ids, excluded []string) []string {
	return slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return slices.Contains(excluded, id) })
}
