package mongotest

import (
	"testing"
	"time"
)

// Timeout bounds a wait for something that must happen. It turns a hang into a failure; no
// passing test comes near it.
const Timeout = 2 * time.Minute

// Scale returns the size of a fixture or a loop: short under -short, otherwise full.
func Scale[T any](full, short T) T {
	if testing.Short() {
		return short
	}
	return full
}

// SkipIfShort leaves a test out of the quick suite. The reason completes "the test ...".
func SkipIfShort(tb testing.TB, reason string) {
	tb.Helper()
	if testing.Short() {
		tb.Skip("-short: the test " + reason)
	}
}
