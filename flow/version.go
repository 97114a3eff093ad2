package flow

import (
	"fmt"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Version returns the version of the workflow's code with which the run, or its latest ContinueAsNew, began. That is the version of the
// first process that executes the run, and not of the process that calls Start. Raise current with each change that runs in progress must
// not get, and branch on the result. A run has version 0 if code without this call has already stored a checkpoint or a wait. A run that is
// still in its first step has stored neither, so after a crash it gets current, like a new run. So before you change the first step, or put
// a call ahead of it, deploy Version(c, 0) with no other change.
//
// Version must be the function's first call, and current must not be negative. If the run's version is above current, this engine's
// code is too old. The run is then retried at intervals of up to 10 s, until another engine takes it. A function without the call
// counts as version 0, so keep the call once you have added it.
//
// The separate deploy of Version(c, 0) is unnecessary if the function begins with an action, because an action is recorded before it
// executes.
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

// checkVersion returns version, or blocks the run if that is above current.
func (c *Context) checkVersion(version, current int) int {
	if version > current {
		c.stopIf(&bugError{fmt.Sprintf("the run has version %d, but this engine's code has version %d", version, current), true})
	}
	return version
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
