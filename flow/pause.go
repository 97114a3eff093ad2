package flow

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// Pause describes a workflow that PauseWorkflow has paused.
type Pause struct {
	Name, Reason string
	Since        time.Time
	// IsEnding is true while ResumeWorkflow is in progress, or if it has failed. Some runs then continue, and the others wait until a
	// call of ResumeWorkflow succeeds.
	IsEnding bool
}

// PauseWorkflow stops all runs of a workflow until ResumeWorkflow, also those that are started later. Within about a second, no engine
// begins a further step, undo or child of those runs. Running steps finish, and no attempt is used. Start and Signal still succeed, and
// deadlines still pass. The pause is independent of the pause of one run. See docs/flow/lifecycle.md#pausing-a-workflow.
//
// The reason is shown to operators, and may be empty. If the workflow is paused already, PauseWorkflow changes nothing and reports false.
//
// Returns ErrNotFound if this engine has not registered the workflow and the queue has no run of it. Returns ErrInvalid if workflow or
// reason is invalid, or if ctx has an open transaction.
func (e *Engine) PauseWorkflow(ctx context.Context, workflow, reason string) (bool, error) {
	ctx, err := rejectOpenTransaction(ctx)
	err = cmp.Or(err, validateName("workflow", workflow), validateName("reason", cmp.Or(reason, "none")))
	if err != nil {
		return false, err
	}
	if err := e.checkWorkflowExists(ctx, workflow); err != nil {
		return false, err
	}
	return admin.FlowSupportOf(e.runs).PauseDefinition(ctx, workflow, reason)
}

// checkWorkflowExists keeps an operator from pausing a misspelt name, and believing that the work has stopped. A schedule is
// no workflow, although its own run has its name as the definition.
func (e *Engine) checkWorkflowExists(ctx context.Context, workflow string) error {
	e.mu.Lock()
	isRegistered := e.workflowsByName[workflow] != nil && !slices.ContainsFunc(e.schedules, func(s *schedule) bool { return s.id == workflow })
	e.mu.Unlock()
	if isRegistered {
		return nil
	}
	stored, err := e.queries.Workflows(ctx)
	if err == nil && !slices.Contains(stored, workflow) {
		return fmt.Errorf("flow: the queue has no run of a workflow %q: %w", workflow, mongostore.ErrNotFound)
	}
	return err
}

// ResumeWorkflow ends the pause of a workflow, and reports false if there is none. A run that has a pause of its own stays paused. The call
// takes time in proportion to the runs that are waiting. After an error, repeat it.
//
// Returns ErrInvalid if workflow is invalid or ctx has an open transaction.
func (e *Engine) ResumeWorkflow(ctx context.Context, workflow string) (bool, error) {
	ctx, err := rejectOpenTransaction(ctx)
	err = cmp.Or(err, validateName("workflow", workflow))
	if err != nil {
		return false, err
	}
	wasPaused, err := admin.FlowSupportOf(e.runs).ResumeDefinition(ctx, workflow)
	if wasPaused {
		e.nudgeAllLimits(ctx)
	}
	return wasPaused, err
}

// nudgeAllLimits lets the limits admit the runs that they have skipped during a pause. After an error, the next poll of an engine does so.
func (e *Engine) nudgeAllLimits(ctx context.Context) {
	set, err := e.openLimits()
	if err == nil {
		_ = set.NudgeAll(ctx)
	}
}

// PausedWorkflows returns the pauses of the queue's workflows, sorted by name.
//
// Returns ErrInvalid if ctx has an open transaction.
func (e *Engine) PausedWorkflows(ctx context.Context) ([]Pause, error) {
	ctx, err := rejectOpenTransaction(ctx)
	if err != nil {
		return nil, err
	}
	stored, err := admin.FlowSupportOf(e.runs).DefinitionPauses(ctx)
	var pauses []Pause
	for _, p := range stored {
		pauses = append(pauses, Pause{Name: p.Name, Reason: p.Reason, Since: p.Since, IsEnding: p.IsEnding})
	}
	return pauses, err
}

// isWorkflowPaused reports whether the run's workflow is paused, by a read that is at most about a second old.
func (a *activation) isWorkflowPaused() (bool, error) {
	paused, err := retryTransientValue(a, func() ([]string, error) { return a.leases.PausedDefinitions(a.ctx) })
	return slices.Contains(paused, a.initial.DefinitionID), err
}
