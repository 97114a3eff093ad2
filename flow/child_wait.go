package flow

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// childSet is what an activation knows about the children of its run. Its methods are in the files child_*.go.
type childSet struct {
	activation      *activation
	readMu          sync.Mutex  // held while results are read, so that the branches share one read
	cancelMu        sync.Mutex  // held while the run's cancellation is passed to the children
	hasCancelledAll atomic.Bool // the run's cancellation has reached all attached children
	hasAttachedAny  atomic.Bool // this activation may have created an attached child

	// activation.stateMu guards these fields.
	awaitedResults map[string]awaitedChild // the missing results of children, by checkpoint name
	waitCounts     map[string]int          // the number of calls of Child.Wait, by the child's run ID
}

func (s *childSet) applyLocked(r *run) {
	r.ChildrenCancelled = r.ChildrenCancelled || s.hasCancelledAll.Load()
}

// endWaitLocked notes that the named checkpoint exists, and reports whether it is a child's result that was missing until now.
func (s *childSet) endWaitLocked(name string) (wasAwaited bool) {
	_, wasAwaited = s.awaitedResults[name]
	delete(s.awaitedResults, name)
	return wasAwaited
}

// awaitedChild is a child whose result the activation has found missing.
type awaitedChild struct {
	wakeupsAtLastCheck int64 // the value of run.Wakeups when the result was last found missing
	waiters            int   // the number of calls that wait for the result; 0 after a Select has chosen another source
}

// addWaiters adds n to the number of calls that wait for a child's result. It does nothing if the result is already known.
func (s *childSet) addWaiters(name string, n int) {
	a := s.activation
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.history.Get(name) != nil {
		return
	}
	awaited, ok := s.awaitedResults[name]
	if awaited.waiters += n; !ok {
		awaited.wakeupsAtLastCheck = a.initial.Wakeups
	}
	s.awaitedResults = withKey(s.awaitedResults, name, awaited)
}

// mayHaveNewResult reports whether a child's result may have arrived: r.Wakeups has grown since the result was last found missing.
func (s *childSet) mayHaveNewResult(name string, r *run) bool {
	s.activation.stateMu.Lock()
	defer s.activation.stateMu.Unlock()
	awaited, ok := s.awaitedResults[name]
	return ok && awaited.wakeupsAtLastCheck < r.Wakeups
}

// pendingCallsLocked returns a pending call for each child that a branch still waits for.
func (s *childSet) pendingCallsLocked() (children []Pending) {
	for name, awaited := range s.awaitedResults {
		if awaited.waiters > 0 {
			children = append(children, Pending{Name: name})
		}
	}
	return children
}

// awaitChild waits for the checkpoint with a child's result. If the parent is cancelled, the wait for a child of RunChild ends at once. A
// child of StartChild is cancelled too, so the wait for it lasts until it has finished.
func (c *Context) awaitChild(ch childRef) *checkpoint {
	a, name := c.activation, ch.resultCallName
	if a.initial.WasResumed() {
		if cp := c.reopenChildOrReadResult(name, ch.idAndQueue, ch.startedAt); cp != nil {
			return c.storeCheckpoint(cp)
		}
	}
	a.children.addWaiters(name, 1)
	for {
		changed := a.branches.nextChangeChannel()
		r := c.recentRun(time.Time{})
		if ch.isAttached && a.children.mayHaveNewResult(name, r) { // the child may have finished while the branch made other calls
			c.stopIf(a.children.readResults(r.Wakeups))
		}
		if cp := a.history.Get(name); cp != nil {
			a.recordNewCheckpoint(cp)
			c.cancelGuard.gotNewCheckpoint()
			return cp
		}
		if !ch.isAttached && c.mustCancel(r, name) {
			cp := c.storeCheckpoint(c.stampCheckpoint(&checkpoint{Name: name, Kind: runlog.KindCancelled}, ch.startedAt))
			a.branches.wakeParked() // other branches may wait for this child
			return cp
		}
		if !c.park(parkedInWait, changed, time.Time{}) {
			c.stop()
		}
	}
}

// reopenChildOrReadResult reopens the child if Resume has asked for that, and returns a checkpoint if the child has finished or is gone. A
// resumed parent cannot just wait to be notified, because earlier releases drop a result that arrives while the parent is FAILED.
func (c *Context) reopenChildOrReadResult(name string, call stepOrChildRef, since time.Time) *checkpoint {
	a := c.activation
	c.confirmHistoryIsComplete()
	child, err := retryTransientValue(a, func() (*run, error) {
		return a.loadOrReopenChild(a.ctx, a.view.latest(), call, a.initial.ResumedChildren[call.Child])
	})
	c.stopIf(err)
	switch {
	case child == nil:
		const message = "the child was deleted before its result was stored"
		return c.stampCheckpoint(&checkpoint{Name: name, Kind: runlog.KindError, Message: message, Attempts: 1}, since)
	case runformat.IsFinished(child.Status):
		return child.resultForParent(name, a.now())
	case child.Parent.Attached: // a cancellation skips FAILED children, so it has missed this child if it came before the child was reopened
		c.stopIf(a.children.cancelIfParentCancelled(call))
	}
	return nil
}

// readResults reads the missing results of children. Each delivered result increments run.Wakeups, whose current value is wakeups. A result
// that was already found missing at that value cannot have arrived since, and is not read again.
func (s *childSet) readResults(wakeups int64) error {
	a := s.activation
	s.readMu.Lock()
	defer s.readMu.Unlock()
	var names []string
	a.locked(func() {
		for name, awaited := range s.awaitedResults {
			if awaited.wakeupsAtLastCheck < wakeups {
				names = append(names, name)
			}
		}
	})
	foundAny, err := retryTransientValue(a, func() (bool, error) { return a.checkpoints.ReadNamed(a.ctx, a.history, names) })
	for _, name := range names {
		if cp := a.history.Get(name); cp != nil {
			a.recordNewCheckpoint(cp)
		} else if err == nil {
			s.noteResultMissing(name, wakeups)
		}
	}
	if foundAny {
		a.branches.wakeParked()
	}
	return err
}

func (s *childSet) noteResultMissing(name string, wakeups int64) {
	s.activation.stateMu.Lock()
	defer s.activation.stateMu.Unlock()
	if awaited, ok := s.awaitedResults[name]; ok {
		awaited.wakeupsAtLastCheck = wakeups
		s.awaitedResults[name] = awaited
	}
}
