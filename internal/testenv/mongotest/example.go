package mongotest

import (
	"context"
	"fmt"
	"slices"
	"testing"
)

// NewExampleTB returns a minimal testing.TB, because this package needs one and examples have none. A failure
// panics. The example calls done when it ends, which calls the cleanup functions.
func NewExampleTB() (tb testing.TB, done func()) {
	example := &exampleTB{}
	return example, func() {
		for _, f := range slices.Backward(example.cleanups) {
			f()
		}
	}
}

type exampleTB struct {
	testing.TB
	cleanups []func()
}

func (tb *exampleTB) Helper()                   {}
func (tb *exampleTB) Name() string              { return "Example" }
func (tb *exampleTB) Context() context.Context  { return context.Background() }
func (tb *exampleTB) Cleanup(f func())          { tb.cleanups = append(tb.cleanups, f) }
func (tb *exampleTB) Logf(string, ...any)       {}
func (tb *exampleTB) Errorf(f string, a ...any) { panic(fmt.Sprintf(f, a...)) }
func (tb *exampleTB) Fatal(a ...any)            { panic(fmt.Sprint(a...)) }
func (tb *exampleTB) FailNow()                  { panic("failed") }
func (tb *exampleTB) Fatalf(f string, a ...any) { panic(fmt.Sprintf(f, a...)) }
func (tb *exampleTB) Failed() bool              { return false }
