package runquery

import (
	"context"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// workflowPauser is a *flow.Engine.
type workflowPauser interface {
	Store() *mongostore.Store
	PauseWorkflow(ctx context.Context, workflow, reason string) (bool, error)
	ResumeWorkflow(ctx context.Context, workflow string) (bool, error)
}

// PausableWorkflows returns the workflows of an engine's queue.
func PausableWorkflows(engine workflowPauser) admin.Pausable {
	q := Open(engine.Store())
	return admin.Pausable{
		Noun: "workflow", Work: "step",
		Names: q.Workflows, Pauses: q.storeInternals.DefinitionPauses, Pause: engine.PauseWorkflow, Resume: engine.ResumeWorkflow,
	}
}
