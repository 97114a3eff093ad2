package flow

import (
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// resumableCallsAfterOwnError is resumableCalls for an error without a *StepError. Such an error may only reword a failure, so Resume
// retries each failed step or child that was the last call of its branch. If there is none, it only calls the function again.
//
// The result is nil if any other call has failed, timed out or been cancelled. The function may have compensated for that call, and a
// replay would get the same outcome and fail again.
func (c *Context) resumableCallsAfterOwnError() []stepOrChildRef {
	a := c.activation
	r := a.initial
	if c.sawCancel {
		return nil
	}
	retried := map[string]stepOrChildRef{} // by the name of the failed checkpoint
	for _, call := range c.resumableFailures {
		switch {
		case call.Child == "":
			retried[runformat.StepCall(call.Step, r.Resumes[call.Step])] = call
		case !a.children.isAwaitedTwice(call.Child):
			retried[runformat.ChildCall(call.Child, r.ResumedChildren[call.Child])] = call
		}
	}
	for name, cp := range a.history.All() {
		_, isRetried := retried[name]
		hasFailed := cp.Kind == runlog.KindError || cp.Kind == runlog.KindTimeout || cp.Kind == runlog.KindCancelled
		if hasFailed && !isRetried && !r.hasRetried(name) {
			return nil
		}
	}
	if len(retried) == 0 {
		return []stepOrChildRef{{Step: runformat.NoStep}}
	}
	return slices.SortedFunc(maps.Values(retried), func(x, y stepOrChildRef) int { return strings.Compare(x.Step+x.Child, y.Step+y.Child) })
}

// hasRetried reports whether an earlier Resume has replaced the named checkpoint.
func (r *run) hasRetried(name string) bool {
	switch call := runformat.ParseCall(name); call.Kind {
	case runformat.StepKind:
		return call.Resumes < r.Resumes[call.Name]
	case runformat.ChildKind:
		return call.Resumes < r.ResumedChildren[call.Name]
	}
	return false
}
