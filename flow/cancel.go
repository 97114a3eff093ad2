package flow

import (
	"errors"
	"strings"

	"github.com/execstore/mongostore"
)

// mustCancel reports whether the current call should return ErrCancelled. It does not if a deploy has put the call
// before one with a checkpoint, because the function could not undo an effect that it has not learned of.
func (c *Context) mustCancel(r *run, name string) bool {
	return r.Cancel && !c.sawCancel && !c.precedesCheckpoint(name)
}

// cancelStep first commits the decision, which the lease fences and a checkpoint's insert does not. Otherwise a former
// lease holder could cancel a step that the new holder has begun.
func (c *Context) cancelStep(name string, state callState) *checkpoint {
	a := c.activation
	state.Cancelled = true
	a.setPending(name, state)
	err := a.saveUnless(func(r *run) bool { return r.Calls[name].Cancelled })
	if errors.Is(err, mongostore.ErrTooLarge) { // the activation's commit can make space
		a.windDown()
		c.yield()
	}
	c.stopIf(err)
	return c.store(a.stamp(&checkpoint{name: name, kind: kindCancelled, attempts: state.Attempts}, state.Since))
}

// withoutRepeatedCancel removes the lines that only repeat ErrCancelled, of which each branch adds one.
func withoutRepeatedCancel(message string) string {
	var kept []string
	isReported, seen := false, map[string]bool{}
	for line := range strings.SplitSeq(message, "\n") {
		isCancel := strings.HasSuffix(line, ErrCancelled.Error())
		if isCancel && (seen[line] || isReported && line == ErrCancelled.Error()) {
			continue
		}
		kept, seen[line], isReported = append(kept, line), true, isReported || isCancel
	}
	return strings.Join(kept, "\n")
}
