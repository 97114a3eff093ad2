package flow

import (
	"fmt"
	"strconv"
)

// Version returns the version of the workflow's code with which the run, or its latest ContinueAsNew, began. Raise current with
// each change that runs in progress must not get, and branch on the result. A run that began before the function had this call has
// version 0.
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
	a := c.activation
	cp := a.history.get(versionName)
	if c.reserveName(versionName, cp); cp == nil {
		cp = c.chooseVersion(current)
	}
	return c.checkVersion(cp, current)
}

const versionName = "version"

// chooseVersion stores the version of a run that has none.
func (c *Context) chooseVersion(version int) *checkpoint {
	a := c.activation
	if a.history.count()+len(a.initial.Calls) > 0 {
		version = 0
	}
	cp := &checkpoint{name: versionName, kind: kindResult, data: payload{JSON: strconv.Itoa(version)}}
	if a.dry != nil {
		return cp
	}
	mayCancelStep := c.mayCancelStep // code without this call may have begun the next step
	cp = c.store(a.stamp(cp, a.now()))
	c.mayCancelStep = c.mayCancelStep && mayCancelStep
	return cp
}

// checkVersion returns the version in cp, or blocks the run if that is above current.
func (c *Context) checkVersion(cp *checkpoint, current int) int {
	version, err := strconv.Atoi(cp.data.JSON)
	if err != nil {
		c.stopIf(bugf("the checkpoint %s cannot be decoded: %v", versionName, err))
	}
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
	if cp := c.activation.history.get(versionName); cp != nil {
		c.reach(versionName, cp)
		c.checkVersion(cp, 0)
	}
}
