package flow

import (
	"context"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Handle refers to the run with an ID, and after StartOptions.Rerun to the run that has replaced it. It is safe for concurrent use.
type Handle[Out any] struct {
	engine       *Engine
	workflow, id string
	createdAt    time.Time // zero unless Start has just created the run
	minVersion   int64     // Result ignores a finished run below this version, which Rerun or SignalWithStart has replaced
}

// Result waits until the run has finished, and returns its result. If this engine finishes the run, Result returns at once. Otherwise it
// polls; see docs/flow-reference.md#polling-for-results. It keeps waiting while the server is unavailable.
//
// Returns a *WorkflowError if the run is FAILED, ErrCancelled if it is CANCELLED, and ctx's error if ctx ends first.
// If the run was cancelled by StartOptions.Timeout, the error also matches ErrTimeout.
// If the run was RETRYING or could not be read when ctx ended, ctx's error is wrapped with the cause of that problem.
// Returns ErrNotFound if the run does not exist, and ErrDamaged if its result does not decode.
// Returns ErrInvalid if the run belongs to another workflow, or ctx has an open transaction. It also does so
// inside a step, where waiting could occupy every worker; use RunChild there.
func (h *Handle[Out]) Result(ctx context.Context) (out Out, err error) {
	r, err := h.awaitFinished(ctx)
	switch {
	case err != nil:
		return out, err
	case r.DefinitionID != h.workflow:
		return out, invalid("id", fmt.Sprintf("belongs to a run of workflow %q, not %q", r.DefinitionID, h.workflow))
	case r.Status == runformat.Failed:
		code, text := decodeFailure(r.Outcome)
		return out, &WorkflowError{RunID: r.ID, Workflow: r.DefinitionID, Message: text, code: code}
	case r.Status == runformat.Cancelled && r.TimedOut:
		return out, fmt.Errorf("%w: run %q timed out (%w)", ErrCancelled, r.ID, ErrTimeout)
	case r.Status == runformat.Cancelled:
		return out, fmt.Errorf("%w: run %q", ErrCancelled, r.ID)
	}
	if out, err = decodeAs[Out](h.engine, r.Result); err != nil {
		return out, &mongostore.DamagedError{ExecutionID: r.ID, Field: "result", Reason: err.Error()}
	}
	return out, nil
}

func (h *Handle[Out]) awaitFinished(ctx context.Context) (*run, error) {
	ctx, err := validateWaitForRun(ctx, h.id)
	if err != nil {
		return nil, err
	}
	isOver := func(r *run) bool { return r.DefinitionID != h.workflow || runformat.IsFinished(r.Status) }
	w, unregister := h.engine.waiters.register(h.id, func(r *run) bool { return r.Version >= h.minVersion && isOver(r) })
	defer unregister()
	ctx = mongox.MarkRetried(ctx)
	load := func() (*run, error) {
		r := new(run)
		return r, h.engine.runs.Load(ctx, h.id, r)
	}
	return h.engine.await(ctx, w, h.createdAt, earlyResultPollInterval, load, isOver)
}
