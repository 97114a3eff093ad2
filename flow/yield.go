package flow

import (
	"context"
	"time"
)

// defaultTimeSlice is the time after which an activation of many steps or attempts yields. The activation is then not
// reported as stuck, and other runs get its worker.
const defaultTimeSlice = time.Minute

func (a *activation) isPastTimeSlice() bool { return time.Since(a.began) > a.timeSlice }

// yieldIfDue ends the activation before the branch's next call if a shutdown, the time slice or the crash count requires
// it. Except in a shutdown, it does not while a sibling works, because this branch would have to wait for the sibling.
func (c *Context) yieldIfDue() {
	a := c.activation
	var mustSave, mustYield bool
	a.locked(func() {
		// The relay dead-letters an event after ten crashes, and cannot see checkpoints. A commit resets the count.
		mustSave = a.madeProgress && a.event.Attempt > 1
		if a.working == 1 && (mustSave || a.madeProgress && a.isPastTimeSlice()) {
			a.windDown()
			mustYield = true
		}
	})
	if mustYield || a.isStopping() {
		c.yield()
	}
	if mustSave {
		c.stopIf(a.saveUnless(func(*run) bool { return a.hasResetCrashCount }))
	}
}

// mayBeginEffect reports whether the branch may begin an attempt or start a child now. If not, it has waited for a
// change, and the caller must read the run again. It may also end the branch.
func (c *Context) mayBeginEffect(changed <-chan struct{}) bool {
	a := c.activation
	if isClosed(a.windingDown) {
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
	a.locked(func() { a.mustYield, a.isInDoubt = true, a.isInDoubt || !c.cancelGuard.isAheadOfOtherProcesses() })
	c.stop()
}
