package mongostoretest_test

import (
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exampleT stands in for the *testing.T of a test. A failure panics, and done calls the cleanup functions.
func exampleT() (t testing.TB, done func()) {
	return mongotest.NewExampleTB()
}
