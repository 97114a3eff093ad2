package flow

import (
	"fmt"
	"slices"
	"strings"
)

// Version returns the version of the workflow's code with which the run, or its latest ContinueAsNew, began. Raise current with
// each change that runs in progress must not get, and branch on the result. A run has version 0 if code without this call has
// already stored a checkpoint or a wait. A crash before the first checkpoint hides which code has begun the run. The run then also
// gets version 0 if that begins with a step or a child with which current does not, so that no effect is repeated under another name.
//
// Version must be the function's first call, and current must not be negative. If the run's version is above current, this engine's
// code is too old. The run is then retried at intervals of up to 10 s, until another engine takes it. A function without the call
// counts as version 0, so keep the call once you have added it.
func Version(c *Context, current int) int {
	c.acquire()
	isFirst := !c.hasMadeCall
	c.hasMadeCall = true
	c.enterCall()
	defer c.endCall()
	if !isFirst {
		c.stopIf(bugf("Version must be the function's first call"))
	}
	if current < 0 {
		c.blockIfInvalid("Version", invalid("current", fmt.Sprintf("must not be negative, got %d", current)))
	}
	return c.checkVersion(c.fixNumber(versionName, func() int { return c.chooseVersion(current) }), current)
}

const versionName = "version"

// versionChoice is the version of a run that may have crashed before its first checkpoint. Only the function itself uses it, not
// its branches, and the activation while the function is not running.
type versionChoice struct {
	version          int
	isAsked, isFinal bool
}

// chooseVersion returns the version of a run that has none. If that needs dry runs, it stops the function, which they must not overlap.
func (c *Context) chooseVersion(current int) int {
	a := c.activation
	switch {
	case a.history.count()+len(a.initial.Calls) > 0:
		return 0
	case a.versionChoice.isFinal:
		return a.versionChoice.version
	case current > 0 && !a.beganClean && a.dry == nil:
		a.versionChoice = versionChoice{version: current, isAsked: true}
		c.stop()
	}
	return current
}

// executeWithVersion is execute, but calls the function again if Version has stopped it.
func (a *activation) executeWithVersion() outcome {
	if o := a.execute(); !a.versionChoice.isAsked || a.hasFailed() {
		return o
	}
	firstCalls := func(version int) []string {
		return a.runDry(dryRunOptions{versionChoice: versionChoice{version: version, isFinal: true}}).stoppedAt
	}
	current := firstCalls(a.versionChoice.version)
	if slices.ContainsFunc(firstCalls(0), func(name string) bool {
		return (isStepName(name) || strings.HasPrefix(name, startPrefix)) && !slices.Contains(current, name)
	}) {
		a.versionChoice.version = 0
	}
	a.versionChoice.isFinal = true
	a.locked(func() { delete(a.usedNames, versionName) })
	return a.execute()
}

// checkVersion returns version, or blocks the run if that is above current.
func (c *Context) checkVersion(version, current int) int {
	if version > current {
		c.stopIf(&bugError{fmt.Sprintf("the run has version %d, but this engine's code has version %d", version, current), true})
	}
	return version
}

// checkFirstCall keeps a function that does not begin with Version from continuing a run that has a version.
func (c *Context) checkFirstCall() {
	if c.hasMadeCall {
		return
	}
	c.hasMadeCall = true
	if c.activation.history.get(versionName) != nil {
		c.checkVersion(c.fixNumber(versionName, nil), 0)
	}
}
