package flow

import (
	"slices"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// checkActionStates refuses the rewind if an action has no outcome, or if the run may have begun to undo its actions. The rewound run would
// otherwise rely on an effect that may be gone, and for example ship an order that has been refunded.
func (w *rewind) checkActionStates() error {
	r := w.run
	for _, action := range w.history.Actions(runformat.Running, &r.GenerationState) {
		step := runformat.StepCall(action.Step, r.Resumes[action.Step])
		switch isOpen := action.State == runformat.ActionOpen; {
		case r.IsUndoing(), action.State == runformat.ActionUndone:
			return refuse("run %q has begun to undo its actions; resolve any undo that keeps failing, and start a new run", r.ID)
		case isOpen && runformat.IsFinished(r.Status) && (r.Status != runformat.Done || w.history.Get(step) == nil):
			return refuse("run %q has ended with the action %q open, and may have begun its undo; check that, and start a new run", r.ID, step)
		case w.history.Get(step) == nil:
			return refuse("the action %q has no outcome; resolve it first, or let it finish", step)
		}
	}
	return nil
}

// checkCancellation refuses to rewind a run that has received ErrCancelled, unless the rewind drops only the run's last step or one
// resolved step. The checkpoints do not show when a Map or Child.Wait returned ErrCancelled. A rewind to before that point could make the
// replay ship the cancelled order, or never reach its refund.
func (w *rewind) checkCancellation() error {
	hasReceived := slices.ContainsFunc(w.stored, func(cp *checkpoint) bool { return cp.Kind == runlog.KindCancelled })
	for _, state := range w.run.Maps {
		hasReceived = hasReceived || state.Cancelled
	}
	dropsOneStep := len(w.dropped) == 1 && isStepName(w.from.Name) && w.from.Kind != runlog.KindCancelled
	isLastCall := len(w.args.Except)+len(w.run.unfinishedCalls(w.history)) == 0
	if !hasReceived || dropsOneStep && (w.from.Resolved || isLastCall) {
		return nil
	}
	return refuse("run %q has received its cancellation; rewind only its last step while no call is pending, "+
		"or a resolved step with all later checkpoints as exceptions, or start a new run", w.run.ID)
}

// checkMaps refuses a rewind that keeps the checkpoint of a Map's item, but drops the checkpoint of that Map. Otherwise an enclosing Map
// would not know that it has begun the item to which the kept checkpoint belongs.
func (w *rewind) checkMaps() error {
	hasMap := slices.ContainsFunc(w.stored, func(cp *checkpoint) bool { return runformat.ParseCall(cp.Name).Kind == runformat.MapKind })
	for _, cp := range w.stored {
		if hasMap && w.isExcepted[cp.Name] && cp.Resolved && cp.Role == "" && cp.MapName == "" {
			return refuse("an earlier release began %q, so its place in a Map is unknown; rewind to a later checkpoint, or start a new run", cp.Name)
		}
		if cp.MapName != "" && w.kept.Get(cp.Name) != nil && w.kept.Get(cp.MapName) == nil {
			return refuse("%q belongs to %q; keep that as an exception too, or rewind to a later checkpoint", cp.Name, cp.MapName)
		}
	}
	return nil
}

// checkDroppedActions refuses a rewind that drops a successful action or a Keep. The run would forget a charge and never refund it, or
// refund a charge that was final. The rewind may target an action that ResolveStep has resolved, so that a wrong result can be replaced.
func (w *rewind) checkDroppedActions() error {
	for _, cp := range w.dropped {
		if cp.Kind == runlog.KindKeep || isSuccessfulAction(cp) && (cp != w.from || !cp.Resolved) {
			return refuse("%q records an action's effect, and cannot be dropped; keep it as an exception, or rewind to a later checkpoint", cp.Name)
		}
	}
	return nil
}

func isSuccessfulAction(cp *checkpoint) bool {
	return cp.Role == runformat.ActionRole && cp.Kind == runlog.KindResult
}
