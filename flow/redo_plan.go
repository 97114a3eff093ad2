package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// redo is a checked call of Redo. A run that begins again is planned as a rewind that drops every checkpoint. Unlike a rewind, it needs no
// pause, because nothing continues a finished run. It also copies no checkpoint, and deletes no descendant.
type redo struct {
	rewind
	kind runquery.RedoKind
}

// otherRemedy ends the refusals that do not go away by themselves.
const otherRemedy = "check the run's effects, and finish its work by hand or start a new run"

// planRedo decides how r is redone, or returns a runquery.Refusal. It writes nothing.
func (e *Engine) planRedo(ctx context.Context, r *run) (*redo, error) {
	if err := e.checkRedoTarget(ctx, r); err != nil {
		return nil, err
	}
	failed := *r
	d := &redo{rewind: rewind{repair: &repair{Engine: e, run: &failed}, kept: new(runlog.History)}, kind: runquery.RedoResumes}
	if err := e.checkResumable(ctx, r); !errors.Is(err, ErrFinished) {
		return d, err
	}
	d.kind = runquery.RedoBeginsAgain
	if err := d.loadHistory(ctx); err != nil {
		return nil, err
	}
	if err := cmp.Or(checkActionsAreSettled(r, d.history), d.collectSignals()); err != nil {
		return nil, err
	}
	if err := d.planDescendants(ctx); err != nil {
		return nil, err
	}
	return d, d.checkDescendants()
}

func (e *Engine) checkRedoTarget(ctx context.Context, r *run) error {
	switch {
	case r.holdsSchedule():
		return refuse("run %q belongs to a schedule; redo the runs that it has started, or restart the schedule", r.ID)
	case !runformat.IsFinished(r.Status):
		return refuse("run %q is %s, and has not failed; if it is stuck, resume it", r.ID, r.Status)
	case !r.hasFailedOrTimedOut():
		return refuse("run %q is %s, and has not failed; to repeat its work, start a new run", r.ID, r.Status)
	case r.ParentID != "":
		return e.refuseChild(ctx, r)
	case r.CancelledAfterTimeout:
		return refuse("run %q was cancelled after its timeout; if its work is still wanted, start a new run", r.ID)
	}
	return nil
}

func (r *run) hasFailedOrTimedOut() bool {
	return r.Status == runformat.Failed || r.Status == runformat.Cancelled && r.TimedOut
}

// refuseChild returns a refusal that names the top-level run above child.
func (e *Engine) refuseChild(ctx context.Context, child *run) error {
	var top RunRef
	isSeen := map[RunRef]bool{} // reused IDs can make a run its own ancestor
	for r := child; r.ParentID != "" && !isSeen[RunRef{Queue: r.Parent.Queue, ID: r.ParentID}]; {
		top = RunRef{Queue: r.Parent.Queue, ID: r.ParentID}
		isSeen[top] = true
		q, err := e.queueNamed(top.Queue)
		if err != nil {
			return err
		}
		r = new(run)
		if err := q.runs.Load(ctx, top.ID, r); errors.Is(err, mongostore.ErrNotFound) {
			return refuse("run %q is a child, and its ancestor %q was deleted; %s", child.ID, top.ID, otherRemedy)
		} else if err != nil {
			return err
		}
	}
	name := fmt.Sprintf("%q", top.ID)
	if top.Queue != e.name {
		name += fmt.Sprintf(" in the queue %q", top.Queue)
	}
	return refuse("run %q is a child; redo its top-level run %s instead", child.ID, name)
}

// loadHistory checks that the run may begin again, and reads its checkpoints. It checks the lease first, or the step of a terminated run
// could store a checkpoint after the read.
func (d *redo) loadHistory(ctx context.Context) error {
	r := d.run
	switch isLeased, err := d.mayStillExecute(ctx, r); {
	case err != nil:
		return err
	case isLeased:
		return refuse("an engine may still be executing run %q; wait until its lease has ended, and interrupt the run if a step hangs", r.ID)
	case r.Cancel && !r.TimedOut:
		return refuse("run %q was cancelled before it failed; if its work is still wanted, start a new run", r.ID)
	case r.Input.Size() == 0 && r.Input.Binary == nil:
		return refuse("run %q is partly erased; repeat the erasure", r.ID)
	}
	stored, err := d.checkpoints.Read(ctx, r.ID, &r.GenerationState)
	d.stored = stored
	d.dropped = stored
	d.history = runlog.NewHistory(r.generationID(), stored)
	return err
}

// checkActionsAreSettled refuses to repeat r unless each of its actions was undone or has failed.
func checkActionsAreSettled(r *run, h *runlog.History) error {
	for _, action := range h.Actions(r.Status, &r.GenerationState) {
		switch action.State {
		case runformat.ActionUndone, runformat.ActionFailed:
		case runformat.ActionKept:
			return refuse("run %q has kept the action %q, which a redo would repeat; %s", r.ID, action.Step, otherRemedy)
		default:
			return refuse("run %q has not undone the action %q, which a redo could repeat; %s", r.ID, action.Step, otherRemedy)
		}
	}
	return nil
}

// checkDescendants refuses to repeat a descendant with an action that stands, or whose history is incomplete and may hide one.
func (d *redo) checkDescendants() error {
	for _, child := range d.deleted {
		if child.Restarts > 0 {
			return refuse("the descendant %q has continued as new, so its earlier effects are unknown; %s", child.ID, otherRemedy)
		}
		if err := checkActionsAreSettled(&child.run, runlog.NewHistory(child.generationID(), child.stored)); err != nil {
			return err
		}
	}
	if id, _ := d.findMissingDescendant(); id != "" {
		return refuse("the descendant %q was deleted or may not be read, so its effects are unknown; %s", id, otherRemedy)
	}
	return nil
}

// repeatedSteps returns the value of RedoPlan.Repeats.
func (d *redo) repeatedSteps() (names []string) {
	all := slices.Clone(d.stored)
	for _, child := range d.deleted {
		all = append(all, child.stored...)
	}
	isListed := map[string]bool{}
	for _, cp := range all {
		call := runformat.ParseCall(cp.Name)
		if call.Kind == runformat.StepKind && cp.Kind == runlog.KindResult && !isListed[call.Name] {
			isListed[call.Name] = true
			names = append(names, runformat.StepCall(call.Name, 0))
		}
	}
	return names
}
