package runlog

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Action describes an action, which is a step that the engine undoes if its run fails or is cancelled. An action is known from its record:
// a checkpoint of KindAction that holds its input. Action has the same fields as flow.ActionInfo.
type Action struct{ Step, Action, State string }

// IsMisnamedRecord reports whether cp is the record of an action, but its name lacks the prefix of runformat.ActionKind. A lookup of the
// record by the action's name would not find it.
func (cp *Checkpoint) IsMisnamedRecord() bool {
	return cp.Kind == KindAction && !strings.HasPrefix(cp.Name, runformat.ActionKind.Call(""))
}

// HasActions reports whether any action has a record.
func (h *History) HasActions() bool {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return len(h.actionRecords) > 0
}

// IsKept reports whether a call of flow.Keep covers the step, so that its action must not be undone.
func (h *History) IsKept(step string) bool {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.keptSteps[step]
}

// Actions returns the actions of a run with the given status and state, in the order of their records.
func (h *History) Actions(status string, run *runformat.GenerationState) (actions []Action) {
	var isDecided map[string]bool
	if run.IsUndoing() && !runformat.IsFinished(status) {
		for _, step := range run.Undoing.Steps {
			isDecided = withKey(isDecided, step, true)
		}
		status = run.Undoing.Status
	}
	h.mu.RLock()
	defer h.mu.RUnlock()
	bySeq := func(a, b *Checkpoint) int { return cmp.Or(cmp.Compare(a.Seq, b.Seq), cmp.Compare(a.Name, b.Name)) }
	for _, record := range slices.SortedFunc(slices.Values(h.actionRecords), bySeq) {
		step := runformat.ParseCall(record.Name).Name
		state := runformat.ActionOpen
		switch outcome := h.byName[runformat.StepCall(step, run.Resumes[step])]; {
		case outcome != nil && outcome.Kind != KindResult:
			state = runformat.ActionFailed
		case h.byName[runformat.UndoKind.Call(step)] != nil:
			state = runformat.ActionUndone
		case isDecided[step]: // the committed decision to undo overrides a Keep that a former lease holder stored afterwards
			state = runformat.ActionUndoing
		case h.keptSteps[step], outcome != nil && status == runformat.Done:
			state = runformat.ActionKept
		case isDecided != nil, status == runformat.Done, status == runformat.Cancelled,
			outcome == nil && status == runformat.Failed && run.FailedIn == run.Generation && !run.WasResumed():
			continue // a former lease holder stored the record after the run's outcome was decided, and never executed the action
		}
		actions = append(actions, Action{Step: step, Action: record.Action, State: state})
	}
	return actions
}

// ReadActions is like History.Actions, but reads from the database. It fetches the whole history only if the run has an action.
func (s *Store) ReadActions(ctx context.Context, id, status string, run *runformat.GenerationState) ([]Action, error) {
	g := currentGeneration(id, run)
	if records, err := s.findAll(ctx, g.filterByKind(runformat.ActionKind), document.OnlyID); err != nil || len(records) == 0 {
		return nil, err
	}
	checkpoints, err := s.Read(ctx, id, run)
	return NewHistory(g, checkpoints).Actions(status, run), err
}
