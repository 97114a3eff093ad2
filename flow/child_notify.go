package flow

import (
	"context"
	"errors"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

func (r *run) parentGeneration() generationID {
	return generationID{Generation: r.Parent.Generation, Run: r.ParentID}
}

// notifyParent handles the notify event of a finished child. It stores the child's result as a checkpoint of the parent, and then commits
// the parent to wake it. A parent that is executing is committed too. Otherwise it could suspend without having seen the result, and
// nothing would wake it again.
func (e *Engine) notifyParent(ctx context.Context, event mongostore.OutboxEntry) error {
	var child run
	if err := e.runs.Load(ctx, event.ExecutionID, &child); err != nil {
		return err
	}
	if !runformat.IsFinished(child.Status) { // Resume has reopened the child, which will notify its parent when it finishes again
		return e.ackObsoleteEvent(ctx, &child, event)
	}
	q, err := e.queueNamed(child.Parent.Queue)
	if err != nil {
		return err
	}
	err = q.confirmIfEnded(ctx, child.ParentID, func() error { return q.deliverChildResult(ctx, &child, e.now()) })
	if errors.Is(err, mongostore.ErrNotFound) {
		return nil
	}
	return ignoreErrUnchanged(err)
}

func (q *queue) deliverChildResult(ctx context.Context, child *run, now time.Time) error {
	var parent run
	if err := q.runs.Load(ctx, child.ParentID, &parent); err != nil {
		return err
	}
	if parent.Generation != child.Parent.Generation {
		return errOtherState
	}
	if runformat.IsFinished(parent.Status) && len(parent.failedCalls()) == 0 { // Resume cannot reopen it, so even a stale read is right
		return nil
	}
	cp := child.resultForParent(runformat.ChildCall(child.ID, child.Parent.Resumes), now)
	if _, err := q.checkpoints.Insert(ctx, child.parentGeneration(), cp); err != nil {
		return err
	}
	return q.parentWakes.share(ctx, child.parentGeneration(), func() error {
		return q.update(ctx, child.ParentID, func(parent *run, ch *mongostore.Changes) error {
			if !parent.isUnfinishedIn(child.Parent.Generation) {
				return errOtherState
			}
			parent.forceWake(ch)
			return nil
		})
	})
}

// resultForParent returns the outcome of a finished child as a checkpoint.
//
// Unlike a signal, a checkpoint does not count against the parent's limit on unread signals.
func (r *run) resultForParent(name string, now time.Time) *checkpoint {
	cp := &checkpoint{Name: name, Kind: runlog.KindResult, Data: unpackPayload(r.Result), Attempts: 1, At: now, Seq: r.Parent.Seq}
	cp.Duration = max(now.Sub(r.Parent.StartedAt), 0)
	switch {
	case r.Status == runformat.Cancelled && r.Parent.Cancelled:
		cp.Kind = runlog.KindCancelled
	case r.Status != runformat.Done:
		cp.Kind, cp.Message = runlog.KindError, r.Outcome
	}
	return cp
}
