package flow

import (
	"time"

	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runlog"
)

// awaitedChild is a child whose result the activation has found missing.
type awaitedChild struct {
	checkedAt int64 // the value of run.Wakeups when the result was last found missing
	waiters   int   // the calls that wait for it; a Select may have ended
}

// addChildWaiters adds n to the number of calls that wait for a child's result, unless that has been read.
func (a *activation) addChildWaiters(name string, n int) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.history.Get(name) != nil {
		return
	}
	awaited, ok := a.awaitedChildren[name]
	if awaited.waiters += n; !ok {
		awaited.checkedAt = a.initial.Wakeups
	}
	a.awaitedChildren = withKey(a.awaitedChildren, name, awaited)
}

// mayHaveNewResult reports whether r has changed since an awaited result was last found missing.
func (a *activation) mayHaveNewResult(name string, r *run) bool {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	awaited, ok := a.awaitedChildren[name]
	return ok && awaited.checkedAt < r.Wakeups
}

// pendingChildren returns the waits for children. stateMu must be held.
func (a *activation) pendingChildren() (children []Pending) {
	for name, awaited := range a.awaitedChildren {
		if awaited.waiters > 0 {
			children = append(children, Pending{Name: name})
		}
	}
	return children
}

// awaitChild returns the checkpoint that the child's notification inserts. A cancellation ends the wait, unless the child is
// attached, and so ends by itself.
func (c *Context) awaitChild(ch child) *checkpoint {
	a, name := c.activation, ch.resultName
	if a.initial.WasResumed() {
		if cp := c.checkChildAfterResume(name, ch.call, ch.since); cp != nil {
			return c.store(cp)
		}
	}
	a.addChildWaiters(name, 1)
	for {
		changed := a.nextChange()
		r := c.snapshot(time.Time{})
		if ch.isAttached && a.mayHaveNewResult(name, r) { // it may have finished while the branch made other calls
			c.stopIf(a.readChildResults(r.Wakeups))
		}
		if cp := a.history.Get(name); cp != nil {
			a.recordStored(cp)
			c.cancelGuard.gotNewCheckpoint()
			return cp
		}
		if !ch.isAttached && c.mustCancel(r, name) {
			cp := c.store(c.stamp(&checkpoint{Name: name, Kind: runlog.KindCancelled}, ch.since))
			a.wakeParked() // other branches may wait for this child
			return cp
		}
		if !c.park(changed, time.Time{}) {
			c.stop()
		}
	}
}

// checkChildAfterResume reopens the child if Resume has asked for that. It returns a checkpoint if the child has finished
// or is gone. No notification may come then, because earlier releases drop results that arrive while the parent is FAILED.
func (c *Context) checkChildAfterResume(name string, call failedCall, since time.Time) *checkpoint {
	a := c.activation
	c.confirmHistory()
	child, err := a.resumeChild(a.ctx, a.latest(), call, a.initial.ResumedChildren[call.Child])
	c.stopIf(err)
	switch {
	case child == nil:
		const message = "the child was deleted before its result was stored"
		return c.stamp(&checkpoint{Name: name, Kind: runlog.KindError, Message: message, Attempts: 1}, since)
	case runformat.IsFinished(child.Status):
		return child.resultForParent(name, a.now())
	case child.Parent.Attached: // it may still have been FAILED when the run was cancelled
		c.stopIf(a.cancelLateChild(call))
	}
	return nil
}

// readChildResults reads the child results that branches wait for. wakeups is the current run.Wakeups, which each
// result increments, so a child that was already checked at that value is skipped.
func (a *activation) readChildResults(wakeups int64) error {
	a.readingChildren.Lock() // so that the branches share a read
	defer a.readingChildren.Unlock()
	var names []string
	a.locked(func() {
		for name, awaited := range a.awaitedChildren {
			if awaited.checkedAt < wakeups {
				names = append(names, name)
			}
		}
	})
	foundAny, err := a.checkpoints.ReadNamed(a.ctx, a.history, names)
	for _, name := range names {
		if cp := a.history.Get(name); cp != nil {
			a.recordStored(cp)
		} else if err == nil {
			a.noteChildMissing(name, wakeups)
		}
	}
	if foundAny {
		a.wakeParked()
	}
	return err
}

func (a *activation) noteChildMissing(name string, wakeups int64) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if awaited, ok := a.awaitedChildren[name]; ok {
		awaited.checkedAt = wakeups
		a.awaitedChildren[name] = awaited
	}
}
