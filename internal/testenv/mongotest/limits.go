package mongotest

import (
	"testing"
	"time"
)

// Timeout limits a test's wait for an expected event. It turns a hang into a failure; passing tests finish
// much sooner.
const Timeout = 2 * time.Minute

// Scale returns the size of a fixture or a loop: short under -short, otherwise full.
func Scale[T any](full, short T) T {
	if testing.Short() {
		return short
	}
	return full
}

// SkipIfShort skips the test under -short. The reason completes the sentence "the test ...".
func SkipIfShort(tb testing.TB, reason string) {
	tb.Helper()
	if testing.Short() {
		tb.Skip("-short: the test " + reason)
	}
}

// Sample returns every fifth of many similar inputs under -short, and otherwise all of them.
func Sample[T any](all []T) (some []T) {
	for i := 0; i < len(all); i += Scale(1, 5) {
		some = append(some, all[i])
	}
	return some
}
