package flow

import (
	"fmt"
	"reflect"

	"github.com/execstore/mongostore/internal/codec"
)

// From Go 1.27, the default codec rejects the few types whose JSON that version changes. This file finds such a type before a value of it
// exists. Otherwise a rebuild would fail steps after their effect, skip scheduled runs, pass over valid signals and lose replies.

func (e *Engine) validateType(field string, t reflect.Type) error {
	if reason := codec.GoVersionProblem(t, nil); reason != "" && e.userStore.UsesJSON() {
		return invalid(field, reason)
	}
	return nil
}

// panicIfTypesAreRejected checks a workflow or an action when it is registered, so that the rebuilt process does not start.
func panicIfTypesAreRejected[In, Out any](e *Engine, caller string) {
	for _, err := range []error{e.validateType("In", reflect.TypeFor[In]()), e.validateType("Out", reflect.TypeFor[Out]())} {
		if err != nil {
			panic(fmt.Sprintf("flow: %s: %v", caller, err))
		}
	}
}

// blockIfTypeIsRejected checks a type that only a call reveals. A dry run has no effects, and must go on to find the stored results.
func (c *Context) blockIfTypeIsRejected(call, field string, t reflect.Type) {
	if err := c.activation.validateType(field, t); err != nil && !c.activation.dryRuns.isActive() {
		c.blockIfInvalid(call, err)
	}
}
