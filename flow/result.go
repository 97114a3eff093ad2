package flow

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runlog"
	"github.com/execstore/mongostore/internal/wait"
)

// Handle refers to the run with an ID, and after StartOptions.Rerun to the run that has replaced it. It is safe for concurrent use.
type Handle[Out any] struct {
	engine       *Engine
	workflow, id string
	createdAt    time.Time // zero unless Start has just created the run
	minVersion   int64     // Result ignores a finished run below this version, which Rerun or SignalWithStart has replaced
}

// Result waits until the run has finished, and returns its result. If this engine finishes the run, Result returns at
// once. Otherwise it polls, at intervals of a tenth of the time waited so far, from 20 ms to 1 s. In the first second
// after Start, it does not poll while this engine executes the run. It keeps waiting while the server is unavailable.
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
	case r.Status == runformat.Failed:
		return out, &WorkflowError{RunID: r.ID, Workflow: r.DefinitionID, Message: r.Outcome}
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

const (
	minResultPollInterval = 20 * time.Millisecond
	maxResultPollInterval = time.Second
)

func (h *Handle[Out]) awaitFinished(ctx context.Context) (*run, error) {
	e, workflow, id, createdAt := h.engine, h.workflow, h.id, h.createdAt
	if ctx.Value(stepContextKey{}) != nil {
		return nil, invalid("ctx", "belongs to a step, which must not wait for a run; use RunChild")
	}
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return nil, err
	}
	finished, unregister := e.resultWaiters.register(id)
	defer unregister()
	began, poll := time.Now(), time.NewTimer(minResultPollInterval-time.Since(createdAt))
	defer poll.Stop()
	var backoff mongox.Backoff
	for lastProblem := ""; ; {
		r := new(run)
		select {
		case <-ctx.Done():
			return nil, wait.WithLastProblem(ctx.Err(), lastProblem)
		case r = <-finished:
			if err = nil; r.Version < h.minVersion {
				continue
			}
		case <-poll.C:
			interval := min(max(time.Since(began)/10, minResultPollInterval), maxResultPollInterval)
			poll.Reset(interval)
			if _, isHere := e.activationsByRunID.Load(id); isHere && time.Since(createdAt) < maxResultPollInterval {
				continue // no need to poll yet: this engine is executing the new run, and will send it on the channel finished
			}
			err = e.runs.Load(ctx, id, r)
			poll.Reset(backoff.Delay(err, interval))
		}
		switch {
		case runlog.IsFinalReadError(err):
			return nil, err
		case ctx.Err() != nil && err != nil:
		case err != nil:
			lastProblem = err.Error()
		case r.DefinitionID != workflow:
			return nil, invalid("id", fmt.Sprintf("belongs to a run of workflow %q, not %q", r.DefinitionID, workflow))
		case runformat.IsFinished(r.Status):
			return r, nil
		default:
			lastProblem = r.Outcome
		}
	}
}

// resultWaiters hands a run that this engine has finished to the calls of Result that wait for it.
type resultWaiters struct {
	mu   sync.Mutex
	byID map[string][]chan *run
}

func (w *resultWaiters) register(id string) (finished chan *run, unregister func()) {
	finished = make(chan *run, 1)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.byID = withKey(w.byID, id, append(w.byID[id], finished))
	return finished, func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.byID[id] = slices.DeleteFunc(w.byID[id], func(c chan *run) bool { return c == finished }); len(w.byID[id]) == 0 {
			delete(w.byID, id)
		}
	}
}

// notify passes r to its waiters without copying it, so the caller must not change r afterwards.
func (w *resultWaiters) notify(r *run) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, finished := range w.byID[r.ID] {
		wait.TrySend(finished, r)
	}
}
