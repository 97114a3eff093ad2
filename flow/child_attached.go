package flow

import (
	"fmt"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Child is a run that StartChild has started. It is valid in all branches of the parent run, until the parent continues as new. A Child is
// a Source for Select.
type Child[Out any] struct{ child childRef }

// StartChild starts a run of w as RunChild does, but returns at once. opts takes at most one value, without Rerun. Its Ticket must
// name a limit of w's engine in which neither this run nor an ancestor holds a slot.
//
// The child is attached. It is cancelled when this run is cancelled, times out, is terminated, finishes or continues as new. A
// child that a branch starts after ErrCancelled can compensate, because only the end of this run cancels it. To cancel a single
// child, call Engine.Cancel in a step. To start an independent run, call Workflow.Start in a step.
//
// A run does not undo the actions of a child that is DONE. See docs/flow-reference.md#undoing-a-child.
//
// Returns a *StepError if id belongs to a run that this call did not start. The only other error is ErrCancelled.
func StartChild[In, Out any](c *Context, w *Workflow[In, Out], id string, in In, opts ...StartOptions) (*Child[Out], error) {
	c.beginCall()
	defer c.endCall()
	o, err := atMostOne(opts)
	c.blockIfInvalid("StartChild", err)
	ch, result, err := startOrReplayChild(c, "StartChild", w, id, in, &o)
	if err != nil {
		return nil, err
	}
	if c.activation.values != nil && result != nil && result.Kind == runlog.KindResult { // a dry run may stop before it reaches Wait
		_, err = decodeCheckpoint[Out](c.activation, result)
		c.stopIf(err)
	}
	return &Child[Out]{ch}, nil
}

// Wait suspends until the child has finished, and returns its result. It may be called again, also in another branch, and then
// returns the same. If this run is cancelled, Wait still waits until the child has compensated, and returns the result of a
// child that has completed.
//
// Returns ErrCancelled if this run's cancellation or timeout has cancelled the child. Returns a *StepError if the child does not
// end DONE for any other reason.
func (ch *Child[Out]) Wait(c *Context) (Out, error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Wait", ch.source().validate(c, "the child"))
	cp, call := c.activation.children.replayOrAwaitResult(c, ch.child), ch.child.idAndQueue
	c.log.setMode(logIfNextCallIsNew)
	return decodeCallResult[Out](c, cp, c.noteResumableFailure(c.deliverCheckpointError(cp, call.Child), call))
}

func (ch *Child[Out]) source() source {
	if ch == nil {
		return source{}
	}
	return source{child: &ch.child}
}

// attachedChildMarker is the value of a child's start checkpoint if StartChild, and not RunChild, has started the child.
const attachedChildMarker = `"attached"`

func (s *childSet) validateOptions(e *Engine, o StartOptions) error {
	if o.Rerun {
		return invalid("StartOptions.Rerun", "must not be set for a child")
	}
	// If the parents held all slots of this limit, they would wait forever for children that cannot get one.
	if slices.Contains(s.activation.initial.heldLimits(s.activation.name), limitNameWithQueue(e.name, o.Ticket.Limit)) {
		return invalid("StartOptions.Ticket.Limit", fmt.Sprintf("must not be %q, in which the run or an ancestor holds a slot", o.Ticket.Limit))
	}
	return e.validateStartOptions("StartOptions", o)
}

// markChildResultsReached marks a child's result checkpoints as reached, and returns the latest one or nil. StartChild does this, and not
// Child.Wait, which may come much later: a cancellation is delayed while the replay has yet to reach a stored checkpoint.
func (c *Context) markChildResultsReached(id string, resumes int) (name string, cp *checkpoint) {
	for n := range resumes + 1 {
		name = runformat.ChildCall(id, n)
		cp = c.activation.history.Get(name)
		c.markCallReached(name, cp)
	}
	return name, cp
}

// attach marks a child that is about to be created in q as attached. It first commits q's name to the parent's ChildQueues. Otherwise
// a crash right after the creation would leave a child that a cancellation of the parent cannot find.
func (s *childSet) attach(c *Context, q *queue, child *run) {
	a := c.activation
	c.stopIf(a.view.commitIf(func(r *run) (mustCommit bool) {
		mustCommit = !slices.Contains(r.ChildQueues, q.name)
		r.ChildQueues = append(slices.Clip(r.ChildQueues), q.name)
		return mustCommit
	}))
	s.hasAttachedAny.Store(true)
	r, link := c.recentRun(time.Time{}), &child.Parent
	link.Attached, link.Compensates = true, c.sawCancel || r.Cancel && !c.mustCancel(r, runformat.ChildStartKind.Call(child.ID))
	if !link.Compensates {
		link.Deadline = r.pendingDeadline()
	}
}

// replayOrAwaitResult returns the checkpoint of a child's result, and waits for it if necessary.
func (s *childSet) replayOrAwaitResult(c *Context, ch childRef) *checkpoint {
	a := c.activation
	a.locked(func() {
		s.waitCounts = withKey(s.waitCounts, ch.idAndQueue.Child, s.waitCounts[ch.idAndQueue.Child]+1)
	})
	c.flushPipeline()
	cp := a.history.Get(ch.resultCallName)
	if cp == nil {
		cp = c.handleMissingCheckpoint(ch.resultCallName)
	}
	if cp == nil {
		cp = c.awaitChild(ch)
	}
	if cp.Kind == runlog.KindCancelled && ch.isAttached && !c.sawCancel {
		return a.dryRuns.resolveWaitForCancelledChild(c, ch, cp)
	}
	return cp
}

func (s *childSet) isAwaitedTwice(childID string) bool {
	s.activation.stateMu.Lock()
	defer s.activation.stateMu.Unlock()
	return s.waitCounts[childID] > 1
}

// hasAttachedChildNotDone reports whether any attached child lacks a successful result in checkpoints.
func (r *run) hasAttachedChildNotDone(checkpoints map[string]*checkpoint) bool {
	for _, cp := range checkpoints {
		if id, ok := cp.StartedChild(); ok && cp.Data.JSON == attachedChildMarker {
			if result := checkpoints[runformat.ChildCall(id, r.ResumedChildren[id])]; result == nil || result.Kind != runlog.KindResult {
				return true
			}
		}
	}
	return false
}
