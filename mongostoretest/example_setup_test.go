package mongostoretest_test

import (
	"fmt"
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exampleT stands in for the *testing.T of a test. A failure panics, and done calls the cleanup functions.
func exampleT() (t testing.TB, done func()) {
	t, done = mongotest.NewExampleTB()
	return fatalfTB{t}, done
}

// fatalfTB adds the method with which this package stops a test.
type fatalfTB struct{ testing.TB }

func (tb fatalfTB) Fatalf(format string, args ...any) { tb.Fatal(fmt.Sprintf(format, args...)) }
