package flow

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// childCancellation is a request to cancel the attached children of one generation of a run.
type childCancellation struct {
	runformat.Family
	cause        cancellation // the time and reason of the parent's cancellation, or zero
	beforeCancel func() error // optional; called before each child is cancelled, and an error leaves that child unchanged
}

func (r *run) childCancellation() childCancellation {
	family := runformat.Family{ParentID: r.ID, Generation: r.Generation, Queues: r.ChildQueues}
	return childCancellation{Family: family, cause: r.CurrentCancellation()}
}

// emitEvent adds an event that cancels the children. It is delivered after any current activation, so it covers children started meanwhile.
func (f childCancellation) emitEvent(ch *mongostore.Changes) {
	if len(f.Queues) > 0 {
		event, _ := json.Marshal(f.Family) // strings and an ObjectID always encode
		ch.Emits = append(ch.Emits, mongostore.Emit{Event: json.RawMessage(event)})
	}
}

// cancelReason says why the children of a run are cancelled.
type cancelReason int

const (
	parentCancelled cancelReason = iota
	parentEnded                  // the parent has finished or continued as new, or is about to
)

// cancelChildren cancels the unfinished children, and tries to cancel their descendants.
func (e *Engine) cancelChildren(ctx context.Context, f childCancellation, reason cancelReason) error {
	var errs []error
	for _, name := range f.Queues {
		q, err := e.queueNamed(name)
		if err != nil {
			return err
		}
		ids, err := q.queries.UnfinishedChildIDs(ctx, f.ParentID)
		errs = append(errs, err)
		results := make([]error, len(ids))
		wait.RunConcurrently(len(ids), func(i int) { results[i] = e.cancelChild(ctx, q, ids[i], f, reason) })
		errs = append(errs, results...)
	}
	return cmp.Or(errs...)
}

// tryCancelChildren cancels the children directly from Cancel or Terminate. It ignores errors, because a worker later cancels the children
// again, with retries. The direct attempt is still needed, because the children may be occupying all workers.
func (e *Engine) tryCancelChildren(ctx context.Context, f childCancellation, reason cancelReason) {
	if len(f.Queues) > 0 {
		ctx, cancel := context.WithTimeout(ctx, e.cfg.OpTimeout)
		defer cancel()
		_ = e.cancelChildren(ctx, f, reason)
	}
}

// cancelChild cancels the run with the given ID, if it is still an attached child of f's parent. Another run may have reused the ID.
func (e *Engine) cancelChild(ctx context.Context, q *queue, id string, f childCancellation, reason cancelReason) error {
	prepare := func(r *run) error {
		link := &r.Parent
		if r.ParentID != f.ParentID || link.Generation != f.Generation || runformat.IsFinished(r.Status) {
			return errOtherState
		}
		if !link.Attached || reason == parentEnded && r.Cancel || reason == parentCancelled && (link.Compensates || link.Cancelled) {
			return errUnchanged
		}
		if !link.Compensates { // a child that compensates was started after the parent's cancellation
			r.markCancelled(cmp.Or(f.cause.At, e.now()), f.cause.Reason)
		}
		link.Cancelled = reason == parentCancelled
		if f.beforeCancel != nil {
			return f.beforeCancel()
		}
		return nil
	}
	err := e.cancel(ctx, q, id, "", prepare)
	if errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, mongostore.ErrDamaged) { // such a child cannot execute anyway
		return nil
	}
	return ignoreErrUnchanged(err)
}

// passOnCancellation cancels the children if r is cancelled, unless this or an earlier activation has already done so.
func (s *childSet) passOnCancellation(r *run) error {
	if !r.Cancel || len(r.ChildQueues) == 0 || r.ChildrenCancelled {
		return nil
	}
	s.cancelMu.Lock()
	defer s.cancelMu.Unlock()
	if s.hasCancelledAll.Load() {
		return nil
	}
	a := s.activation
	err := a.retryTransient(a.ctx, func() error { return a.cancelChildren(a.ctx, r.childCancellation(), parentCancelled) })
	s.hasCancelledAll.Store(err == nil)
	return err
}

// cancelIfParentCancelled cancels one child if its parent is cancelled. passOnCancellation misses a child that starts or reopens after it.
func (s *childSet) cancelIfParentCancelled(call stepOrChildRef) error {
	a := s.activation
	r := a.view.latest()
	q, err := a.queueNamed(call.Queue)
	if err != nil || !r.Cancel {
		return err
	}
	return a.retryTransient(a.ctx, func() error { return a.cancelChild(a.ctx, q, call.Child, r.childCancellation(), parentCancelled) })
}

// cancelAllIfParentReturned cancels the attached children if the workflow function has returned. Call it before the final commit: in the
// other order, a crash between the two would leave the children running.
func (s *childSet) cancelAllIfParentReturned(o outcome) error {
	a := s.activation
	var isBlocked bool
	a.locked(func() { _, isBlocked = a.failure.(*bugError) })
	f := a.view.latest().childCancellation()
	if !o.returned || isBlocked || len(f.Queues) == 0 {
		return nil
	}
	ctx, cancel := a.WriteContext()
	defer cancel()
	if len(o.failedCalls) > 0 {
		f.beforeCancel = s.forbidResume
	}
	return ignoreErrRunEnded(a.cancelChildren(ctx, f, parentEnded))
}

// forbidResume records that the failing run is about to cancel children. They will undo their work, so Resume must not continue the run.
// The commit also checks the lease, so that a former holder cannot cancel a child that Resume has reopened.
func (s *childSet) forbidResume() error {
	return s.activation.view.commitIf(func(r *run) (mustCommit bool) {
		mustCommit = !r.ChildrenAbandoned
		r.ChildrenAbandoned = true
		return mustCommit
	})
}

// A process that has lost a run's lease may create an attached child just after the new lease holder has cancelled all children.
// cancelAllIfRunEndedOrCancelled makes the former holder cancel that child. In case that process crashes first, each new child also calls
// cancelIfParentEnded.

// cancelAllIfRunEndedOrCancelled reloads the run, and cancels its attached children if the run has ended or is cancelled. err is the
// activation's error. The check is skipped if the activation attached no child, or if it succeeded and did not see the run end.
func (s *childSet) cancelAllIfRunEndedOrCancelled(err error) {
	a := s.activation
	var hasRunEnded bool
	a.locked(func() { hasRunEnded = a.interruptions.hasRunEndedLocked() })
	if !s.hasAttachedAny.Load() || err == nil && !hasRunEnded {
		return
	}
	ctx, cancel := a.WriteContext()
	defer cancel()
	r := new(run)
	f := a.view.latest().childCancellation()
	err = a.leases.LoadCurrent(ctx, a.initial.ID, r)
	switch {
	case errors.Is(err, mongostore.ErrNotFound), err == nil && !r.isUnfinishedIn(a.initial.Generation):
		err = a.cancelChildren(ctx, f, parentEnded)
	case err == nil && r.Cancel:
		err = a.cancelChildren(ctx, r.childCancellation(), parentCancelled)
	}
	if err != nil {
		a.log.Warn("flow: failed to check the children of a run after its activation failed", "run", a.initial.ID, "error", err)
	}
}

// cancelIfParentEnded cancels a's run if it is an attached child that has made no call yet, and its parent has finished or started over.
func (a *activation) cancelIfParentEnded() error {
	r := a.initial
	if !r.Parent.Attached || r.Cancel || r.Restarts > 0 || a.history.Count()+len(r.Calls) > 0 {
		return nil
	}
	q, err := a.queueNamed(r.Parent.Queue)
	if err != nil {
		return err
	}
	for _, mustBeCurrent := range []bool{false, true} { // the first read may be stale, so confirm that the parent has ended with a second
		if hasEnded, err := q.checkpoints.HasEnded(a.ctx, r.parentGeneration(), mustBeCurrent); err != nil || !hasEnded {
			return err
		}
	}
	f := childCancellation{Family: runformat.Family{ParentID: r.ParentID, Generation: r.Parent.Generation}}
	if err := a.cancelChild(a.ctx, a.queue, r.ID, f, parentEnded); err != nil {
		return err
	}
	_, err = a.view.refresh()
	return err
}
