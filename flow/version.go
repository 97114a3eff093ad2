package flow

import (
	"fmt"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Version returns the version of the workflow's code with which the run, or its latest ContinueAsNew, began. Raise current with each change
// that unfinished runs must not get, and branch on the result. A run has version 0 if code without this call has already stored a
// checkpoint or a wait.
//
// Version must be the function's first call, and current must not be negative. Keep the call once you have added it, because a function
// without it counts as version 0. If the run's version is above current, the run waits for an engine with newer code, or
// for Engine.AcceptDifferences, after which Version returns current.
//
// A run that crashes in its first step has stored nothing, so it gets current, like a new run. Before you change the first step, or put a
// call ahead of it, deploy Version(c, 0) with no other change. See docs/flow/deploys.md#versions.
func Version(c *Context, current int) int {
	c.beginExclusiveUse()
	isFirst := !c.hasMadeCall
	c.hasMadeCall = true
	c.resetForNewCall()
	defer c.endCall()
	if !isFirst {
		c.stopIf(bugf("Version must be the function's first call"))
	}
	if current < 0 {
		c.blockIfInvalid("Version", invalid("current", fmt.Sprintf("must not be negative, got %d", current)))
	}
	return c.checkVersion(c.replayOrStoreNumber(runformat.VersionCall, func() int {
		if a := c.activation; a.history.Count()+len(a.initial.Calls) > 0 {
			return 0
		}
		return current
	}), current)
}

// checkVersion returns version, or blocks the run if that is above current. Once an operator has accepted that, it returns current.
func (c *Context) checkVersion(version, current int) int {
	if version > current {
		const format = "the run has version %[1]d, but this engine's code has version %[2]d\n" +
			"The run continues once an engine has the code of version %[1]d, so after a rollback, deploy that code again."
		c.stopIf(c.activation.missedCallUnlessAccepted(runformat.VersionCall, newerCodeBugf(format, version, current)))
	}
	return min(version, current)
}

// checkVersionOnFirstCall blocks a run that has stored a version above 0, if this engine's older code does not call Version.
func (c *Context) checkVersionOnFirstCall() {
	if c.hasMadeCall {
		return
	}
	c.hasMadeCall = true
	if c.activation.history.Get(runformat.VersionCall) != nil {
		c.checkVersion(c.replayOrStoreNumber(runformat.VersionCall, nil), 0)
	}
}
