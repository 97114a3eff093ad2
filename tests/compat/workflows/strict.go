package workflows

import (
	"reflect"

	"github.com/execstore/mongostore/flow"
)

// The latest release makes its checks only with Options.Strict and Context.GuardSignals. The current code has neither, and only it has
// Context.ExpectSignals. So this file looks all three up at run time.

// HasStrictOption reports whether this program is built with a release whose checks are optional.
func HasStrictOption() bool { return strictField(new(flow.Options)).IsValid() }

// SetStrict sets Options.Strict, if the release has it.
func SetStrict(o *flow.Options) {
	field := strictField(o)
	if field.IsValid() {
		field.SetBool(true)
	}
}

func strictField(o *flow.Options) reflect.Value {
	return reflect.ValueOf(o).Elem().FieldByName("Strict")
}

func guardSignals(c *flow.Context) {
	guard, hasGuard := any(c).(interface{ GuardSignals(...string) })
	if hasGuard {
		guard.GuardSignals()
	}
}

func expectSignals(c *flow.Context, names []string) {
	expecter, canExpect := any(c).(interface{ ExpectSignals(...string) })
	if canExpect {
		expecter.ExpectSignals(names...)
	}
}
