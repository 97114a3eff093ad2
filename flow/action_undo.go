package flow

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file decides which actions to undo once the workflow function has returned, and undoes them from stored data alone.

func (a *activation) actions() []runlog.Action {
	return a.history.Actions(a.initial.Status, &a.initial.GenerationState)
}

func openSteps(actions []runlog.Action) (steps []string) {
	for _, action := range actions {
		if action.State == runformat.ActionOpen {
			steps = append(steps, action.Step)
		}
	}
	return steps
}

// resolveOpenActions undoes the open actions that the function's outcome does not keep. It returns the outcome with which the run ends.
func (c *Context) resolveOpenActions(o outcome) outcome {
	a := c.activation
	steps := openSteps(a.actions())
	if o.status == runformat.Done {
		a.locked(func() {
			steps = slices.DeleteFunc(steps, func(step string) bool { return a.position.usedNames[runformat.ActionKind.Call(step)] })
		})
	}
	if len(steps) == 0 {
		return o
	}
	r := a.initial
	if !a.dryRuns.isActive() {
		r = c.recentRun(time.Time{})
	}
	// If the function has neither failed nor been cancelled, the open actions may still be wanted. Block the run instead of undoing them,
	// because a refund cannot be taken back.
	switch continues := o.status == ""; {
	case !r.Cancel && o.status == runformat.Done:
		c.stopIf(bugf("the workflow succeeded without reaching the open actions %s; restore the calls to keep them, "+
			"or cancel the run to undo them", quoteNames(steps)))
	case !r.Cancel && continues:
		c.stopIf(bugf("ContinueAsNew would forget the open actions %s; call Keep after them, or cancel the run to undo them", quoteNames(steps)))
	case continues:
		o.status, o.message, o.value = runformat.Cancelled, ErrCancelled.Error(), payload{}
	}
	if a.dryRuns.isActive() {
		return o
	}
	c.commitDecision(steps, o)
	return c.undoActions()
}

// commitDecision stores the run's outcome and the actions to undo, before the first undo. The commit fails if the lease was lost. Without
// the stored decision, a deploy could make the function succeed after a refund, and ship the order.
func (c *Context) commitDecision(steps []string, o outcome) {
	a := c.activation
	c.flushPipeline()
	err := a.view.commitIf(func(r *run) bool {
		a.locked(func() {
			a.applyProgressLocked(r)
			a.applyUnreachedPaymentsLocked(r)
			r.Labels = maps.Clone(a.labels)
		})
		r.Undoing = runformat.Undoing{
			ValidIn: r.Generation, Steps: steps, Status: o.status, Error: o.message, Result: o.value, SawCancel: o.sawCancel,
		}
		r.packIfNearlyFull()
		return true
	})
	if errors.Is(err, mongostore.ErrTooLarge) {
		err = bugf("the list of actions to undo does not fit the run; undo them by hand, and terminate the run: %v", err)
	}
	c.stopIf(err)
	a.logOutcome(a.view.latest(), o)
}

// undoActions carries out the run's stored decision, and returns the outcome in that decision.
func (c *Context) undoActions() outcome {
	a := c.activation
	decision := a.view.latest().Undoing
	o := outcome{returned: true, status: decision.Status, message: decision.Error, value: decision.Result, sawCancel: decision.SawCancel}
	c.stopIf(a.children.cancelAllIfParentReturned(o))
	for _, name := range slices.Backward(decision.Steps) {
		record := a.history.Get(runformat.ActionKind.Call(name))
		if record == nil {
			c.stopIf(bugf("the record of the action %q is missing; restore the checkpoint, or terminate the run", name))
		}
		// An interrupted attempt may have had its effect. Finish the action first, to learn whether it needs undoing and to get its result.
		if result := c.finishStep(a.newActionStep(name, record.Action)); result.Kind == runlog.KindResult {
			c.finishStep(a.newUndoStep(name, record, result))
		}
	}
	return o
}

// finishStep returns the checkpoint of a step that the engine calls outside a replay. If there is none, it executes the step.
func (c *Context) finishStep(s *step) *checkpoint {
	if cp := c.activation.history.Get(s.checkpointName); cp != nil {
		return cp
	}
	return c.retryUntilStored(s)
}

func (a *activation) newUndoStep(name string, record, result *checkpoint) *step {
	call := runformat.UndoKind.Call(name)
	s := &step{name: call, checkpointName: call, role: runformat.UndoRole, action: record.Action}
	if def := a.actionsByName[record.Action]; def != nil { // only an action that is undone already can be missing
		s.StepOptions = def.opts
		s.fn = func(ctx context.Context) (payload, error) { return payload{}, def.undo(ctx, record.Data, result.Data) }
	}
	s.IgnoreCancel = true
	return s
}

// warnOfOpenActions logs the actions that Terminate has left. It is not rate-limited, so that no such run goes unreported.
func (e *Engine) warnOfOpenActions(ctx context.Context, r *run) {
	actions, err := e.checkpoints.ReadActions(ctx, r.ID, r.Status, &r.GenerationState)
	if steps := openSteps(actions); len(steps) > 0 {
		e.cfg.Logger.Warn("flow: a terminated run has open actions; check whether they need undoing", "run", r.ID, "steps", quoteNames(steps))
	} else if err != nil {
		e.cfg.Logger.Warn("flow: failed to check a terminated run for open actions", "run", r.ID, "error", err)
	}
}
