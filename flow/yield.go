package flow

import (
	"context"
	"time"
)

// defaultTimeSlice is the time after which an activation ends between two calls, and a new one continues the run. Otherwise a run with
// thousands of steps would keep its worker from other runs, and be reported as stuck.
const defaultTimeSlice = time.Minute

func (a *activation) isPastTimeSlice() bool { return time.Since(a.beganAt) > a.timeSlice }

// yieldIfDue ends the activation before the next call: in a shutdown, after the time slice, or to reset the crash count. Except in a
// shutdown, it never yields while another branch works, because the next activation could not begin until that branch had returned.
func (c *Context) yieldIfDue() {
	a := c.activation
	var mustSave, mustYield bool
	a.locked(func() {
		// A run is dead-lettered after ten crashes without a commit, even if it stored checkpoints between the crashes. So after a crash (Attempt
		// > 1), commit as soon as there is a new checkpoint. That commit resets the crash count.
		mustSave = a.calls.hasNewCheckpoint && a.event.Attempt > 1
		if a.branches.working == 1 && (mustSave || a.calls.hasNewCheckpoint && a.isPastTimeSlice()) {
			a.branches.windDown()
			mustYield = true
		}
	})
	if mustYield || a.branches.hasShutdownBegun() {
		c.yield()
	}
	if mustSave {
		c.stopIf(a.saveProgressUnless(func(*run) bool { return a.view.hasResetCrashCount }))
	}
}

// mayBeginStepOrChild reports whether the branch may begin an attempt or start a child now. If the run is paused, it waits for a change and
// reports false, and the caller must check the run again. If the activation is ending, it stops the branch.
func (c *Context) mayBeginStepOrChild(changed <-chan struct{}) bool {
	a := c.activation
	if isClosed(a.branches.windingDown) {
		c.yield()
	}
	if a.view.isPaused.Load() {
		if !c.park(parkedInWait, changed, time.Time{}) {
			c.yield()
		}
		return false
	}
	c.yieldIfDue()
	if a.ctx.Err() != nil {
		c.stopIf(context.Cause(a.ctx))
	}
	return true
}

// yield ends the branch, and asks for another activation at once.
func (c *Context) yield() {
	a := c.activation
	a.locked(func() {
		a.branches.hasYielded = true
		if !c.cancelGuard.isAheadOfOtherProcesses() {
			a.clean.notePossibleCrashedAttemptLocked()
		}
	})
	c.stop()
}

// restartActivation is like yield, but also stops the other branches before their next attempts.
func (c *Context) restartActivation() {
	c.activation.branches.windDown()
	c.yield()
}
