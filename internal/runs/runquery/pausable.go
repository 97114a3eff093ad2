package runquery

import (
	"context"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// workflowPauser is a *flow.Engine.
type workflowPauser interface {
	Store() *mongostore.Store
	PauseWorkflow(ctx context.Context, workflow, reason string) (bool, error)
	ResumeWorkflow(ctx context.Context, workflow string) (bool, error)
}

// PauseOf returns the pause of a workflow, or nil if it has none.
func (q *Queue) PauseOf(ctx context.Context, workflow string) (*admin.Pause, error) {
	pauses, err := q.storeInternals.DefinitionPauses(ctx)
	if i := slices.IndexFunc(pauses, func(p admin.Pause) bool { return p.Name == workflow }); i >= 0 {
		return &pauses[i], nil
	}
	return nil, err
}

// PausableWorkflows returns the workflows of an engine's queue.
func PausableWorkflows(engine workflowPauser) admin.Pausable {
	q := Open(engine.Store())
	return admin.Pausable{
		Noun: "workflow", Work: "step",
		Names: q.Workflows, Pauses: q.storeInternals.DefinitionPauses, Pause: engine.PauseWorkflow, Resume: engine.ResumeWorkflow,
	}
}
