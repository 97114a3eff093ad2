package flow

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore"
)

// RunChild starts a run of w with the given ID, suspends until it has finished, and returns its result. w may
// belong to the engine of another queue of the same store. Run IDs are unique in a queue, so derive id from
// Context.RunID, and after ContinueAsNew also from the input. A child is not cancelled with its parent.
//
// Returns a *StepError if the child does not end DONE, or if id belongs to a run that this call did not start. The
// only other error is ErrCancelled.
func RunChild[In, Out any](c *Context, w *Workflow[In, Out], id string, in In) (Out, error) {
	c.beginCall()
	defer c.release()
	a := c.activation
	c.blockIfInvalid("RunChild", validateName("id", id))
	if w == nil || w.engine.cfg.Database != a.cfg.Database || w.engine.cfg.Prefix != a.cfg.Prefix {
		c.blockIfInvalid("RunChild", invalid("w", "must be a workflow whose engine uses the same store"))
	}
	started, cp := c.replay(startPrefix+id), c.replay(childCheckpointName(id))
	switch {
	case started != nil:
	case cp != nil: // the child notified before its start had a checkpoint, and may have been deleted since
		started = c.store(&checkpoint{name: startPrefix + id, kind: kindResult, attempts: 1, at: cp.at.Add(-cp.duration), seq: cp.seq - 1})
	default:
		input, err := encodeInput[In](w.engine, id, in)
		c.blockIfInvalid("RunChild", err)
		started = c.startChild(w.engine.queue, a.newRun(w.name, id, input))
	}
	switch {
	case started.kind != kindResult:
		cp = started
	case cp == nil:
		cp = c.awaitChild(childCheckpointName(id), started.at)
	}
	return valueOf[Out](c, cp, c.errorOf(cp, id))
}

const startPrefix = "start "

func childCheckpointName(id string) string { return "child " + id }

// awaitChild suspends the branch, unless the run is cancelled. The child's notification inserts the checkpoint.
func (c *Context) awaitChild(name string, since time.Time) *checkpoint {
	a := c.activation
	if !c.isCancelPending() {
		a.stateMu.Lock()
		a.awaitedChildren = append(a.awaitedChildren, Pending{Name: name})
		a.stateMu.Unlock()
		c.stop()
	}
	return c.store(a.stamp(&checkpoint{name: name, kind: kindCancelled}, since))
}

// unfinishedChildren returns the children that were started and have not notified their parent.
func unfinishedChildren(checkpoints []*checkpoint) (children []Pending) {
	stored := make(map[string]bool, len(checkpoints))
	for _, cp := range checkpoints {
		stored[cp.name] = true
	}
	for _, cp := range checkpoints {
		if id, ok := strings.CutPrefix(cp.name, startPrefix); ok && cp.kind == kindResult && !stored[childCheckpointName(id)] {
			children = append(children, Pending{Name: childCheckpointName(id), Since: cp.at})
		}
	}
	return children
}

// startChild is a step that cannot fail for a reason that a retry would fix: a database error ends the activation.
func (c *Context) startChild(q *queue, child *run) *checkpoint {
	a := c.activation
	cp, since := &checkpoint{name: startPrefix + child.ID, kind: kindResult, attempts: 1}, a.now()
	if state, _ := a.callStateOrNew(cp.name); c.isCancelPending() && c.mayCancelStep || state.Cancelled {
		return c.cancelStep(cp.name, state)
	}
	c.beforeEffect()
	seq := a.reserveSeqs(2)
	child.ParentID, child.Carried = a.id.run, a.initial.Carried
	child.Parent = parentLink{Queue: a.name, Generation: a.id.generation, Seq: seq, StartedAt: since}
	existing, err := q.create(a.ctx, child)
	if errors.Is(err, mongostore.ErrExists) || existing != nil && existing.parentGeneration() != a.id {
		cp.kind, cp.message, err = kindError, "the ID belongs to a run that this call did not start", nil
	}
	c.stopIf(err)
	cp.at, cp.seq = since, seq-1 // before the child's result, however fast that comes
	return c.store(cp)
}

func (r *run) parentGeneration() generationID { return generationID{r.Parent.Generation, r.ParentID} }

var errParentEnded = errors.New("the parent no longer waits for this child")

// notifyParent handles the notify event of a finished child. It inserts the parent's checkpoint, and then commits
// the parent, which wakes it or makes its current activation replay.
func (e *Engine) notifyParent(ctx context.Context, id string) error {
	var child, parent run
	if err := e.runs.Load(ctx, id, &child); err != nil {
		return err
	}
	if !isFinished(child.Status) {
		return fmt.Errorf("flow: read an outdated version of run %q", id)
	}
	q, err := e.queueNamed(child.Parent.Queue)
	if err != nil {
		return err
	}
	g := child.parentGeneration()
	if err = q.runs.Load(ctx, g.run, &parent); err == nil && parent.needsResultOf(&child) {
		err = q.deliverResult(ctx, &child, e.now())
	}
	if errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, errParentEnded) {
		return nil
	}
	return err
}

func (r *run) needsResultOf(child *run) bool { return r.isAt(child.Parent.Generation) }

func (q *queue) deliverResult(ctx context.Context, child *run, now time.Time) error {
	cp := &checkpoint{
		name: childCheckpointName(child.ID), kind: kindResult, data: child.Result, attempts: 1,
		at: now, seq: child.Parent.Seq, duration: max(now.Sub(child.Parent.StartedAt), 0),
	}
	if child.Status != statusDone {
		cp.kind, cp.message = kindError, child.Outcome
	}
	if _, err := q.checkpoints.insert(ctx, child.parentGeneration(), cp); err != nil {
		return err
	}
	return q.update(ctx, child.ParentID, "", func(parent *run, ch *mongostore.Changes) error {
		if !parent.needsResultOf(child) {
			return errParentEnded
		}
		parent.interrupt(ch)
		return nil
	})
}
