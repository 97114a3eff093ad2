package mongotest

import (
	"os"
	"testing"
	"time"
)

// Timeout limits a test's wait for an expected event. It turns a hang into a failure; passing tests finish
// much sooner.
const Timeout = 2 * time.Minute

// scripts/rerun finds the tests that a run has left to a later one by these prefixes of their log lines.
const (
	largePrefix     = "-short: "
	electionsPrefix = "elections: "
)

// SkipIfShort skips the test under -short, and leaves it to make test/large. The reason completes the sentence "the test ...".
func SkipIfShort(tb testing.TB, reason string) {
	tb.Helper()
	if testing.Short() {
		tb.Skip(largePrefix + "the test " + reason)
	}
}

// Scale returns the size of a fixture or a loop: short under -short, otherwise full. make test/large repeats the test at
// its full size.
func Scale[T any](tb testing.TB, full, short T) T {
	tb.Helper()
	if testing.Short() {
		tb.Log(largePrefix + "the test runs at a smaller size")
		return short
	}
	return full
}

// Sample returns every fifth of many similar inputs under -short, and otherwise all of them.
func Sample[T any](tb testing.TB, all []T) (some []T) {
	tb.Helper()
	step := Scale(tb, 1, 5)
	for i := 0; i < len(all); i += step {
		some = append(some, all[i])
	}
	return some
}

// deferElections skips a test with a replica set of several members if the make target runs such tests alone afterwards.
// Members that compete with other tests for the CPU miss heartbeats, and hold elections that the test did not ask for.
func deferElections(tb testing.TB, members int) {
	tb.Helper()
	if members > 1 && os.Getenv("MONGOSTORE_TEST_DEFER_ELECTIONS") != "" {
		tb.Skip(electionsPrefix + "the test runs alone after the others")
	}
}
