package jobs

import "context"

// Workflows is a running engine of durable functions. It is separate from Engine, because the base revision may have
// no package flow.
type Workflows interface {
	// RunWorkflow starts a workflow, waits for it, and returns its result: the number of its steps.
	RunWorkflow(ctx context.Context) (int, error)
	// CountStored returns the number of successful workflows and of step results in the database.
	CountStored(ctx context.Context) (workflows, checkpoints int64, err error)
	Stop()
}

// Flow is package flow of any revision.
type Flow interface {
	Workflows
	// StartWaiting starts a run and returns when the run is suspended in WaitForSignal. The function finish sends the
	// signal and waits for the run's result.
	StartWaiting(ctx context.Context) (finish func(context.Context) error, err error)
}
