package flow

import (
	"cmp"
	"errors"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// RunChild starts a run of w with the given ID, suspends until it has finished, and returns its result. w may
// belong to the engine of another queue of the same store. Run IDs are unique in a queue, so take id from
// Context.ChildID. Unlike a child of StartChild, it is not cancelled with its parent.
//
// Returns a *StepError if the child does not end DONE, or if id belongs to a run that this call did not start. The
// only other error is ErrCancelled.
func RunChild[In, Out any](c *Context, w *Workflow[In, Out], id string, in In) (Out, error) {
	c.beginCall()
	defer c.endCall()
	ch, cp, err := startOrReplayChild(c, "RunChild", w, id, in, nil)
	if err != nil {
		return *new(Out), err
	}
	if cp == nil {
		cp = c.awaitChild(ch)
	}
	c.log.setMode(logIfNextCallIsNew)
	return decodeCallResult[Out](c, cp, c.noteResumableFailure(c.deliverCheckpointError(cp, id), ch.idAndQueue))
}

// childRef is a parent's reference to a run that RunChild or StartChild has started.
type childRef struct {
	parent         generationID
	idAndQueue     stepOrChildRef
	resultCallName string
	startedAt      time.Time
	isAttached     bool
}

// startOrReplayChild starts a child, unless its start has a checkpoint. It also returns the checkpoint of the child's result, if there
// is one. o is nil for RunChild.
func startOrReplayChild[In, Out any](
	c *Context, caller string, w *Workflow[In, Out], id string, in In, o *StartOptions,
) (ch childRef, result *checkpoint, _ error) {
	a := c.activation
	c.blockIfInvalid(caller, validateName("id", id))
	if w == nil || w.engine.cfg.Database != a.cfg.Database || w.engine.cfg.Prefix != a.cfg.Prefix {
		c.blockIfInvalid(caller, invalid("w", "must be a workflow whose engine uses the same store"))
	}
	c.flushPipeline()
	// A branch that yields before the start stores no state of this call, so startChild writes the lines only once it has passed that point.
	lines := c.log.takeUndecided()
	started := c.replayCall(runformat.ChildStartKind.Call(id))
	if started != nil && c.deliverCheckpointError(started, id) != nil {
		return ch, nil, c.deliverCheckpointError(started, id)
	}
	ch = childRef{parent: a.generationID(), idAndQueue: stepOrChildRef{Child: id, Queue: w.engine.name}}
	if resumes := a.initial.ResumedChildren[id]; o == nil {
		ch.resultCallName, result = c.replayLatestResume(runformat.ChildCall, id, resumes)
	} else {
		ch.resultCallName, result = c.markChildResultsReached(id, resumes)
	}
	switch {
	case started != nil:
	case result != nil: // the child finished, but a crash lost its start checkpoint; avoid startChild, which would rerun a deleted child
		started = &checkpoint{Name: runformat.ChildStartKind.Call(id), Kind: runlog.KindResult, Attempts: 1}
		started.At, started.Seq = result.At.Add(-result.Duration), result.Seq-1
		if o != nil {
			started.Data.JSON = attachedChildMarker
		}
		started = c.storeCheckpoint(c.addOrigin(started))
	default:
		input, err := encodeInput[In](w.engine, id, in)
		c.blockIfInvalid(caller, err)
		r := a.newRun(w.name, id, input)
		if o != nil {
			c.blockIfInvalid(caller, a.children.validateOptions(w.engine, *o))
			r.applyOptions(*o)
		}
		c.log.addUndecided(lines...)
		started = c.startChild(w.engine.queue, r, o != nil)
	}
	ch.startedAt, ch.isAttached = started.At, started.Data.JSON == attachedChildMarker
	return ch, result, c.deliverCheckpointError(started, id)
}

// startChild creates the child run, and stores a checkpoint of its start. Unlike a step it has no backoff of its own: a
// database error that outlasts an election ends the activation.
func (c *Context) startChild(q *queue, child *run, attaches bool) *checkpoint {
	a := c.activation
	cp := &checkpoint{Name: runformat.ChildStartKind.Call(child.ID), Kind: runlog.KindResult, Attempts: 1}
	c.checkLeaseOncePerMapItem()
	c.confirmHistoryIsComplete()
	for mayBegin := false; !mayBegin; {
		changed := a.branches.nextChangeChannel()
		r := c.recentRun(time.Time{})
		if state, _ := a.calls.stateOrNew(cp.Name, a.now); state.Cancelled || c.cancelGuard.allowsCancel() && c.mustCancel(r, cp.Name) {
			if state.Cancelled { // the activation that stored this state has written the lines
				c.log.takeUndecided()
			}
			c.log.writeUndecided()
			return c.cancelStep(cp.Name, state)
		}
		mayBegin = c.mayBeginStepOrChild(changed)
	}
	c.log.writeUndecided()
	since, seq := a.now(), a.calls.reserveSeqs(2)
	child.ParentID, child.Carried, child.AncestorLimits = a.initial.ID, a.initial.Carried, a.initial.heldLimits(a.name)
	child.Parent = runformat.ParentLink{
		Queue: a.name, Generation: a.initial.Generation, Seq: seq, StartedAt: since, Resumes: a.initial.ResumedChildren[child.ID],
		Restarts: a.initial.Restarts,
	}
	if attaches {
		a.children.attach(c, q, child)
	}
	a.clean.addUnresolvedAttempts(1)
	existing, err := retryTransientValue(a, func() (*run, error) { return a.createChild(q, child) })
	if _, isBug := err.(*bugError); isBug { // no child was created, so a cancellation may still skip this call
		a.clean.addUnresolvedAttempts(-1)
	}
	if errors.Is(err, mongostore.ErrExists) || existing != nil && existing.parentGeneration() != a.generationID() {
		cp.Kind, cp.Message, err = runlog.KindError, "the ID belongs to a run that this call did not start", nil
	}
	c.stopIf(err)
	if stored := cmp.Or(existing, child); cp.Kind == runlog.KindResult && stored.Parent.Attached {
		cp.Data.JSON = attachedChildMarker
		q.nudgeLimitAfterStart(a.ctx, stored.Ticket)
		c.stopIf(a.children.cancelIfParentCancelled(stepOrChildRef{Child: child.ID, Queue: q.name}))
	}
	cp.At, cp.Seq = since, seq-1 // seq is reserved for the child's result, so the start sorts first even if it is stored later
	cp = c.storeCheckpoint(c.addOrigin(cp))
	a.clean.addUnresolvedAttempts(-1)
	return cp
}

// unfinishedChildren returns the children of r that have a checkpoint of their start, but none of their result.
func (r *run) unfinishedChildren(checkpoints []*checkpoint) (children []Pending) {
	stored := make(map[string]bool, len(checkpoints))
	for _, cp := range checkpoints {
		stored[cp.Name] = true
	}
	for _, cp := range checkpoints {
		id, isStart := cp.StartedChild()
		if name := runformat.ChildCall(id, r.ResumedChildren[id]); isStart && !stored[name] {
			children = append(children, Pending{Name: name, Since: cp.At})
		}
	}
	return children
}
