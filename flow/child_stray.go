package flow

import (
	"errors"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// A process that has lost a run's lease may create an attached child just after the new holder has cancelled all children. Two checks keep
// that child from running on: the former holder cancels it, and in case of a crash, each new child checks its parent.

// cancelMissedChildren follows an activation that failed with err, or whose run has ended. It cancels the children of a stopped run.
func (s *childSet) cancelMissedChildren(err error) {
	a := s.activation
	var hasRunEnded bool
	if a.locked(func() { hasRunEnded = a.interruptions.hasRunEndedLocked() }); !s.hasAttachedAny.Load() || err == nil && !hasRunEnded {
		return
	}
	ctx, cancel := a.writeContext()
	defer cancel()
	r, f := new(run), a.view.latest().childCancellation()
	switch err = a.runs.Load(ctx, a.initial.ID, r); {
	case errors.Is(err, mongostore.ErrNotFound), err == nil && !r.isUnfinishedIn(a.initial.Generation):
		err = a.cancelChildren(ctx, f, parentEnded)
	case err == nil && r.Cancel:
		err = a.cancelChildren(ctx, f, parentCancelled)
	}
	if err != nil {
		a.log.Warn("flow: failed to check the children of a run after its activation failed", "run", a.initial.ID, "error", err)
	}
}

// cancelIfParentEnded cancels an attached child that has made no call yet, if its parent has finished or started over.
func (a *activation) cancelIfParentEnded() error {
	r := a.initial
	if !r.Parent.Attached || r.Cancel || r.Restarts > 0 || a.history.Count()+len(r.Calls) > 0 {
		return nil
	}
	q, err := a.queueNamed(r.Parent.Queue)
	if err != nil {
		return err
	}
	for _, mustBeCurrent := range []bool{false, true} { // confirm with a current read, so that a stale one cannot cancel the child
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
