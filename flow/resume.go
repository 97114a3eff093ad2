package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// setFailedCalls records which calls Resume would retry. Call it after run.finish, which would erase the record.
func (r *run) setFailedCalls(calls []stepOrChildRef) {
	if len(calls) > 0 && (r.ParentID != "" || slices.ContainsFunc(calls, func(call stepOrChildRef) bool { return call.Child != "" })) {
		r.Failure = runformat.Failure{Calls: calls, Outcome: r.Outcome}
		return
	}
	for _, call := range calls {
		r.FailedSteps = append(r.FailedSteps, call.Step)
	}
}

// failedCalls returns the calls that Resume would retry. It returns nil if Resume cannot reopen the run.
func (r *run) failedCalls() []stepOrChildRef {
	return runformat.FailedCalls(r.Status, r.Outcome, r.FailedSteps, r.Failure)
}

// Resume retries a run now. It ends the backoff of a failing step or a blocked run, and continues a run that was dead-lettered because it
// kept crashing its process. It does not end a pause; use the Resume method of Engine.Store for that.
//
// If a step has succeeded with a result that cannot be stored, Resume executes it again with the same idempotency key. A cancellation then
// does not skip the step, and a failure that would end its retries blocks the run again.
//
// Resume also reopens a FAILED run, and calls its function again. It retries the steps and children whose failure the function has returned
// without making another call, with a new count of attempts and the same idempotency keys. All other results are kept. If the function has
// returned an error of its own, Resume retries each failed step or child that was the last call of its branch.
//
// A run must not rely on work that it has undone. So it must have undone no action, and cancelled no child. After an error of its own, no
// other call may have failed, timed out or been cancelled. The same applies to each failed child. See docs/flow/redo-and-rewind.md#resume.
//
// Returns ErrFinished if the run has finished and cannot be reopened; Redo can begin a FAILED run again. Returns ErrNotFound if the run
// does not exist, and ErrInvalid if id is invalid or ctx has an open transaction.
func (e *Engine) Resume(ctx context.Context, id string) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	return e.confirmIfEnded(ctx, id, func() error { return e.resume(ctx, id) })
}

func (e *Engine) resume(ctx context.Context, id string) error {
	r, stored, err := e.inspect(ctx, id)
	if err != nil {
		return err
	}
	requeued, err := e.runs.Requeue(ctx, deadEntries(stored)...)
	switch {
	case err != nil || requeued > 0:
		return err
	case runformat.IsFinished(r.Status):
		return e.resumeFinished(ctx, e.queue, r)
	}
	return engineControl{e}.Unblock(ctx, id)
}

// Unblock is like RetryNow, and also repeats the steps whose results could not be stored.
func (e engineControl) Unblock(ctx context.Context, id string) error {
	return e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		r.allowRepeatingSteps()
		return r.retryNow(ch)
	})
}

// RetryNow ends all backoffs of an unfinished run, and wakes the run if it has anything to retry.
func (e engineControl) RetryNow(ctx context.Context, id string) error {
	return e.update(ctx, id, (*run).retryNow)
}

func (r *run) retryNow(ch *mongostore.Changes) error {
	if runformat.IsFinished(r.Status) {
		return r.finishedError()
	}
	r.endBackoffs(func(string) bool { return true })
	if r.Status != runformat.Waiting {
		r.RetryRequests++
	}
	hasRejectedSignal := slices.ContainsFunc(r.Signals, func(s signal) bool { return s.Error != "" }) // an older run is not blocked by one
	// An older run that was resumed before may lack a child's result. Wake the run so that it fetches that result.
	if r.Status != runformat.Waiting || hasRejectedSignal || r.WasResumed() {
		r.forceWake(ch)
	}
	return nil
}

// resumeFinished reopens r. If r is a child, it reopens the top-level run above r instead, which then reopens its failed descendants.
func (e *Engine) resumeFinished(ctx context.Context, q *queue, r *run) error {
	if r.ParentID != "" {
		return e.resumeParentOf(ctx, r)
	}
	var reopened *run
	var calls []stepOrChildRef
	err := q.update(ctx, r.ID, func(r *run, ch *mongostore.Changes) error {
		reopened = r
		calls = r.failedCalls()
		if !runformat.IsFinished(r.Status) { // a concurrent Resume has reopened the run
			return errUnchanged
		}
		if err := e.checkResumable(ctx, r); err != nil {
			return err
		}
		r.reopen(ch, e.now())
		return nil
	})
	if err == nil && !reopened.lacksSlot() { // a run that must first wait for a slot reopens its children once it executes
		e.resumeChildren(ctx, reopened, calls)
	}
	return ignoreErrUnchanged(err)
}

func (e *Engine) resumeParentOf(ctx context.Context, child *run) error {
	q, err := e.queueNamed(child.Parent.Queue)
	if err != nil {
		return err
	}
	parent := new(run)
	if err = q.runs.Load(ctx, child.ParentID, parent); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
		return err
	}
	isChild := func(call stepOrChildRef) bool { return call.Child == child.ID }
	switch {
	case len(child.failedCalls()) == 0:
		return child.notResumableError()
	case parent.hasStarted(child) && !runformat.IsFinished(parent.Status) && parent.ResumedChildren[child.ID] > child.Parent.Resumes:
		return nil // the parent was resumed, and will reopen the child
	case parent.hasStarted(child) && slices.ContainsFunc(parent.failedCalls(), isChild):
		return e.resumeFinished(ctx, q, parent)
	}
	return fmt.Errorf("%w, and can be resumed only once its parent %q has ended with its error; %s",
		child.finishedError(), child.ParentID, redoTopLevelRemedy)
}

const redoTopLevelRemedy = "if its top-level run has failed, begin that again with Engine.Redo or `mongostore redo`"

func (r *run) notResumableError() error {
	const reason = "cannot be resumed, because it may have undone work, or has timed out or was terminated"
	switch {
	case r.ParentID != "" && r.Status != runformat.Done:
		return fmt.Errorf("%w, and %s; %s", r.finishedError(), reason, redoTopLevelRemedy)
	case r.hasFailedOrTimedOut():
		return fmt.Errorf("%w, and %s; begin it again with Engine.Redo or `mongostore redo`", r.finishedError(), reason)
	}
	return fmt.Errorf("%w, and only a FAILED run can be resumed", r.finishedError())
}

// checkResumable returns ErrFinished unless the finished run and all its failed descendants can be reopened.
func (e *Engine) checkResumable(ctx context.Context, r *run) error {
	calls := r.failedCalls()
	if len(calls) == 0 {
		return r.notResumableError()
	}
	for _, call := range calls {
		if call.Child == "" {
			continue
		}
		child, err := e.loadOrReopenChild(ctx, r, call, 0) // with resumes set to 0, this only loads the child
		switch {
		case err != nil:
			return err
		case child == nil:
			return fmt.Errorf("%w, and its child %q no longer exists", r.finishedError(), call.Child)
		case child.Status == runformat.Failed || child.Status == runformat.Cancelled:
			if err := e.checkResumable(ctx, child); err != nil {
				return err
			}
		}
	}
	return nil
}

// reopen makes a FAILED run due again. Each failed call gets a new checkpoint name, so it is retried although its error stays stored.
func (r *run) reopen(ch *mongostore.Changes, now time.Time) {
	for _, call := range r.failedCalls() {
		if call.Child != "" {
			r.ResumedChildren = withKey(r.ResumedChildren, call.Child, r.ResumedChildren[call.Child]+1)
		} else {
			r.Resumes = withKey(r.Resumes, call.Step, r.Resumes[call.Step]+1)
		}
	}
	r.FailedSteps = nil
	r.Deadline = time.Time{}
	r.Parent.Deadline = time.Time{}
	r.activateOrEnqueue(ch, now)
}

// resumeChildren reopens the failed children of a reopened run at once, so that their Result does not return the old error. It ignores
// errors, because the parent's next activation reopens the children too.
//
// A crash after the parent's commit therefore cannot leave the parent waiting for a FAILED child.
func (e *Engine) resumeChildren(ctx context.Context, parent *run, calls []stepOrChildRef) {
	for _, call := range calls {
		if call.Child == "" {
			continue
		}
		if _, err := e.loadOrReopenChild(ctx, parent, call, parent.ResumedChildren[call.Child]); err != nil {
			return
		}
	}
}

// loadOrReopenChild returns the child, or nil if it no longer exists. resumes is how often the parent has resumed this child. A failed
// child is reopened only if it has recorded a lower count, so repeating the call does not reopen the child twice.
func (e *Engine) loadOrReopenChild(ctx context.Context, parentRun *run, call stepOrChildRef, resumes int) (child *run, _ error) {
	q, err := e.queueNamed(call.Queue)
	if err != nil {
		return nil, err
	}
	var calls []stepOrChildRef
	reopen := func(r *run, ch *mongostore.Changes) error {
		child = r
		calls = nil
		if !parentRun.hasStarted(r) {
			return errOtherState
		}
		if r.Parent.Resumes >= resumes {
			return errUnchanged
		}
		r.Parent.Generation = parentRun.Generation // Rewind may have replaced the generation that started the child
		r.Parent.Resumes = resumes
		calls = r.failedCalls()
		if len(calls) == 0 {
			return nil
		}
		// The parent's cancellation skipped this child while it was FAILED, so apply the cancellation now.
		if link := &r.Parent; parentRun.Cancel && link.Attached && !link.Compensates {
			cause := parentRun.CurrentCancellation()
			r.markCancelled(cmp.Or(cause.At, e.now()), cause.Reason)
			link.Cancelled = true
		}
		r.reopen(ch, e.now())
		return q.ackAllEntries(ctx, r.ID, ch) // remove any pending event that would notify the parent of the old failure
	}
	err = q.update(ctx, call.Child, reopen)
	switch {
	case errors.Is(err, mongostore.ErrNotFound), errors.Is(err, errOtherState):
		return nil, nil
	case ignoreErrUnchanged(err) != nil:
		return nil, err
	}
	e.resumeChildren(ctx, child, calls)
	return child, nil
}
