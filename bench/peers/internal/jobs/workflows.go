package jobs

import (
	"context"
	"time"
)

// Workflows is an engine of durable functions. It is separate from Engine, because the base revision may have no package flow.
type Workflows interface {
	// RunWorkflow starts a workflow, waits for it, and returns its result: the number of its steps.
	RunWorkflow(ctx context.Context) (int, error)
	// CountStored returns the number of successful workflows and of step results in the database.
	CountStored(ctx context.Context) (workflows, checkpoints int64, err error)
	Stop()
}

// LocalWorkflows is an engine that executes workflows in the caller's process.
type LocalWorkflows interface {
	Workflows
	// RunWithChild is like RunWorkflow, for a parent that returns the result of one child of one step.
	RunWithChild(ctx context.Context) (int, error)
}

// RemoteWorkflows is a client of workflows that another process can execute.
type RemoteWorkflows interface {
	Workflows
	// StartTimed starts a run and returns when the run waits for a signal.
	StartTimed(ctx context.Context) (TimedRun, error)
	// StartAnswering starts a run and returns when the run waits for a request. The function ask sends a request and waits for its reply.
	StartAnswering(ctx context.Context) (ask Call, err error)
}

// TimedRun is a run that waits for a signal, and then returns the result of the step ReadClock.
type TimedRun struct {
	Signal    Call
	StepStart func(context.Context) (time.Time, error) // waits for the run's result
}

// ReadClock is a step that returns the time at which it began.
func ReadClock(context.Context) (time.Time, error) { return time.Now(), nil }

// LimitedQueue holds workflows of one step, of which at most LimitedConcurrency execute at once.
type LimitedQueue interface {
	EnqueueLimited(ctx context.Context) error
	// Launch begins to execute workflows, until Stop is called.
	Launch(ctx context.Context) error
	// CountSucceeded returns the number of successful workflows. Unlike CountStored, it is cheap enough to be measured.
	CountSucceeded(ctx context.Context) (int64, error)
	// CountStored is as in Workflows.
	CountStored(ctx context.Context) (workflows, checkpoints int64, err error)
}

// LimitedConcurrency is the concurrency of a LimitedQueue.
const LimitedConcurrency = 20

// Step is the function of a step.
type Step = func(context.Context) (Payload, error)

// FlowSettings are the differences of a Flow from the default settings.
type FlowSettings struct {
	IsPipelined bool // the five steps have MayRepeatAfterCrash
	LimitedStep Step // the step of the LimitedQueue; without it, the engine has no limit
}

// Call is a call on a run that an earlier method has prepared. It checks its own result.
type Call = func(context.Context) error

// Flow is package flow of any revision. Until Launch is called, it only starts runs and waits for them, as a web server does.
type Flow interface {
	LocalWorkflows
	RemoteWorkflows
	LimitedQueue
	// TimeStartInTransaction starts a run with InDriverTransaction, and returns the time from the commit to the run's step.
	TimeStartInTransaction(ctx context.Context) (time.Duration, error)
	// RunChildren starts a run with a Map of n children of one step, and waits for its result.
	RunChildren(ctx context.Context, n int) error
	// StartParent is like RunChildren, but returns when the run is suspended and waits for a further child. The function
	// finish lets that child end, and waits for the run's result.
	StartParent(ctx context.Context, n int) (finish Call, err error)
}
