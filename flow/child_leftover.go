package flow

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A leftover is a child whose parent has been deleted. If a new run reuses the parent's ID, ChildID returns the same IDs again, so the new
// run's children collide with the leftovers.

// createChild is like queue.create, but replaces a finished leftover with the child's ID. An unfinished leftover blocks the run.
func (a *activation) createChild(q *queue, child *run) (*run, error) {
	for {
		fresh := *child // create changes its argument
		existing, err := q.create(a.ctx, &fresh)
		if existing == nil || !a.isLeftover(existing) {
			return existing, err
		}
		if !runformat.IsFinished(existing.Status) {
			return nil, bugf("a deleted run with the same ID has left the unfinished child %q; wait until it has finished, or cancel it", child.ID)
		}
		if err := a.deleteLeftover(q, existing); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
			return nil, err
		}
	}
}

// isLeftover reports whether a deleted run with this run's ID has started child. Each restart of a run raises Restarts, and only a deletion
// resets it. So if another generation with at least this run's count has started child, that generation belongs to a deleted run.
//
// Earlier releases record the count only in the suffix that ChildID appends. A run without StartedAt comes from a release that has no count
// at all, so none of its children counts as a leftover.
func (a *activation) isLeftover(child *run) bool {
	r, link := a.initial, child.Parent
	return child.ParentID == r.ID && link.Queue == a.name && link.Generation != r.Generation &&
		!r.StartedAt.IsZero() && (link.Restarts >= r.Restarts || strings.HasSuffix(child.ID, fmt.Sprint("~", r.Restarts)))
}

// deleteLeftover deletes child, unless it has changed since it was loaded. An error ends the activation, which the relay then retries.
func (a *activation) deleteLeftover(q *queue, child *run) error {
	// Check that this generation is still current. Otherwise a stalled process could mistake the child of a newer run with the same ID for a
	// leftover, and delete it.
	if hasEnded, err := a.checkpoints.HasEnded(a.ctx, a.generationID(), true); err != nil || hasEnded {
		return cmp.Or(err, runlog.ErrRunEnded)
	}
	stored, err := q.runs.Inspect(a.ctx, child.ID)
	if err != nil {
		return err
	}
	if holdsSlots, err := q.stillHoldsSlots(a.ctx, child); err != nil || holdsSlots || admin.HasChildrenToCancel(stored) {
		return cmp.Or(err, fmt.Errorf("flow: cannot replace child %q of a deleted run: it has yet to free a slot or cancel children", child.ID))
	}
	if isDeleted, err := q.leases.DeleteIfUnchanged(a.ctx, child); !isDeleted {
		return err
	}
	return q.orphanCleaner.DeleteRun(a.ctx, child.ID, &child.State)
}
