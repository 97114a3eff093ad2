package flow

import (
	"context"
	"time"
)

// defaultTimeSlice is the time after which an activation of many steps or attempts yields. The activation is then not
// reported as stuck, and other runs get its worker.
const defaultTimeSlice = time.Minute

func (a *activation) isPastTimeSlice() bool { return time.Since(a.beganAt) > a.timeSlice }

// yieldIfDue ends the activation before the branch's next call if a shutdown, the time slice or the crash count requires
// it. Except in a shutdown, it does not while a sibling works, because this branch would have to wait for the sibling.
func (c *Context) yieldIfDue() {
	a := c.activation
	var mustSave, mustYield bool
	a.locked(func() {
		// The relay dead-letters an event after ten crashes, and cannot see checkpoints. A commit resets the count.
		mustSave = a.calls.hasNewCheckpoint && a.event.Attempt > 1
		if a.branches.working == 1 && (mustSave || a.calls.hasNewCheckpoint && a.isPastTimeSlice()) {
			a.branches.windDown()
			mustYield = true
		}
	})
	if mustYield || a.branches.isStopping() {
		c.yield()
	}
	if mustSave {
		c.stopIf(a.saveProgressUnless(func(*run) bool { return a.view.hasResetCrashCount }))
	}
}

// mayBeginEffect reports whether the branch may begin an attempt or start a child now. If not, it has waited for a
// change, and the caller must read the run again. It may also end the branch.
func (c *Context) mayBeginEffect(changed <-chan struct{}) bool {
	a := c.activation
	if isClosed(a.branches.windingDown) {
		c.yield()
	}
	if a.view.isPaused.Load() {
		if !c.park(changed, time.Time{}) {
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
			a.clean.suspectForeignAttemptLocked()
		}
	})
	c.stop()
}

// restartActivation is like yield, but also stops the other branches before their next attempts.
func (c *Context) restartActivation() {
	c.activation.branches.windDown()
	c.yield()
}
