package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// RunRef identifies a run among all queues of a store.
type RunRef struct {
	// Queue is the run's Options.Queue, which is empty for the default queue.
	Queue, ID string
}

// Erase deletes a finished run and all its descendants, with their checkpoints, ended periods and streams. It includes the children of
// earlier periods, and those in every queue on which the database user has privileges. If the run itself has been deleted, Erase still
// deletes the descendants that it has left. See docs/erasing.md for the data that stays.
//
// After a crash or an error of the database, repeat the call. Until then, the remaining runs may have no steps, and cannot be resumed.
//
// Returns ErrConflict if one of the runs is unfinished, may still be executing a step, or has yet to notify its parent, cancel its children
// or free a slot, or if a deleted child has left a run. Nothing is deleted then, unless a run has changed during the call.
// Returns ErrNotFound if there is nothing to delete, and ErrDamaged if one of the runs cannot be read.
// Returns ErrInvalid if id is invalid or ctx has an open transaction.
func (e *Engine) Erase(ctx context.Context, id string) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	levels, err := e.planErase(ctx, id)
	if err != nil {
		return err
	}
	for _, level := range levels { // parents first, so that no Resume finds only a part of its children
		if err := forEachConcurrently(level, func(r *erasedRun) error { return e.detachCheckpoints(ctx, r) }); err != nil {
			return err
		}
	}
	for _, level := range slices.Backward(levels) { // children first, because a repeated call finds them through their parents
		if err := forEachConcurrently(level, func(r *erasedRun) error { return r.delete(ctx) }); err != nil {
			return err
		}
	}
	return nil
}

// PreviewErase returns the runs that Erase would delete, each before its children, and changes nothing. It returns the errors of Erase.
func (e *Engine) PreviewErase(ctx context.Context, id string) ([]RunRef, error) {
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return nil, err
	}
	levels, err := e.planErase(ctx, id)
	var runs []RunRef
	for _, r := range slices.Concat(levels...) {
		runs = append(runs, r.ref())
	}
	return runs, err
}

// erasedRun is a run that Erase deletes.
type erasedRun struct {
	run
	queue    *queue
	children []*erasedRun
}

func (r *erasedRun) ref() RunRef { return RunRef{Queue: r.queue.name, ID: r.ID} }

func forEachConcurrently(runs []*erasedRun, do func(*erasedRun) error) error {
	errs := make([]error, len(runs))
	wait.RunConcurrently(len(runs), func(i int) { errs[i] = do(runs[i]) })
	return cmp.Or(errs...)
}

// planErase returns the runs to delete, by their depth in the tree.
func (e *Engine) planErase(ctx context.Context, id string) (levels [][]*erasedRun, _ error) {
	queues, err := e.queries.QueueNames(ctx) // RunChild does not record its child's queue
	if err != nil {
		return nil, err
	}
	root := &erasedRun{queue: e.queue}
	root.ID = id
	isSeen := map[RunRef]bool{root.ref(): true} // reused IDs can make a run its own descendant
	for level := []*erasedRun{root}; len(level) > 0; {
		if err := forEachConcurrently(level, func(r *erasedRun) error { return e.checkAndReadChildren(ctx, r, queues) }); err != nil {
			return nil, err
		}
		var next []*erasedRun
		for _, parent := range level {
			for _, child := range parent.children {
				if !isSeen[child.ref()] {
					isSeen[child.ref()], next = true, append(next, child)
				}
			}
		}
		levels, level = append(levels, slices.DeleteFunc(level, func(r *erasedRun) bool { return r.Version == 0 })), next
	}
	if len(slices.Concat(levels...)) == 0 {
		return nil, fmt.Errorf("%w: run %q", mongostore.ErrNotFound, id)
	}
	return levels, nil
}

// checkAndReadChildren checks that parent may be erased, and then reads its children. In the other order, a parent could start another
// child and finish between the two reads, and Erase would miss that child.
func (e *Engine) checkAndReadChildren(ctx context.Context, parent *erasedRun, queues []string) error {
	if err := parent.loadAndCheck(ctx); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
		if parent.queue != e.queue {
			err = fmt.Errorf("%w (in the queue %q)", err, parent.queue.name)
		}
		return err
	}
	queues = slices.Compact(slices.Sorted(slices.Values(slices.Concat(queues, parent.ChildQueues))))
	children, err := e.loadChildrenIn(ctx, queues, []string{parent.ID})
	if err != nil {
		return err
	}
	// Other queues may use the parent's ID too.
	parent.children = slices.DeleteFunc(children, func(child *erasedRun) bool { return child.Parent.Queue != parent.queue.name })
	return e.checkDeletedChildren(ctx, parent, queues)
}

func (e *Engine) loadChildrenIn(ctx context.Context, queues, parentIDs []string) (children []*erasedRun, _ error) {
	const maxIDsPerQuery = 1000
	for _, name := range queues {
		q, err := e.queueNamed(name)
		if err != nil {
			return nil, err
		}
		for ids := range slices.Chunk(parentIDs, maxIDsPerQuery) {
			runs, err := q.loadChildren(ctx, ids)
			if err != nil {
				return nil, err
			}
			for _, r := range runs {
				children = append(children, &erasedRun{run: *r, queue: q})
			}
		}
	}
	return children, nil
}

// checkDeletedChildren returns ErrConflict if a child of parent has been deleted, as by the retention, but a run still names that child as
// its parent. Skipping that run could leave the customer's data behind. Erasing it could destroy another customer's data, because another
// run may have used the deleted child's ID. So the operator must decide.
func (e *Engine) checkDeletedChildren(ctx context.Context, parent *erasedRun, queues []string) error {
	isDeleted := map[string]bool{}
	for _, generation := range slices.Concat(parent.Orphans, parent.KeptGenerations()) {
		ids, err := parent.queue.checkpoints.ReadStartedChildren(ctx, generationID{Generation: generation, Run: parent.ID})
		if err != nil {
			return err
		}
		for _, id := range ids {
			isDeleted[id] = true
		}
	}
	for _, child := range parent.children {
		delete(isDeleted, child.ID)
	}
	candidates, err := e.loadChildrenIn(ctx, queues, slices.Sorted(maps.Keys(isDeleted)))
	for _, r := range candidates {
		q, err := e.queueNamed(r.Parent.Queue)
		if err == nil {
			// Check only whether r's parent exists. If it does, it is another run that has reused the deleted child's ID.
			_, _, err = q.leases.CheckPause(ctx, r.ParentID)
		}
		if errors.Is(err, mongostore.ErrNotFound) {
			return fmt.Errorf("%w: run %q may descend from %q through the deleted run %q; if it does, first erase that ID in the queue %q",
				mongostore.ErrConflict, r.ID, parent.ID, r.ParentID, r.Parent.Queue)
		} else if err != nil {
			return err
		}
	}
	return err
}

// loadAndCheck returns an error unless r may be erased. It first loads r if necessary, which is the case for the root of the tree. Because
// the load precedes the check, a run that is resumed after the check has a newer version, and the commit in detachCheckpoints fails.
func (r *erasedRun) loadAndCheck(ctx context.Context) error {
	if r.Version == 0 {
		if err := r.queue.runs.Load(ctx, r.ID, &r.run); err != nil {
			return err
		}
	}
	if _, err := r.queue.checkDeletable(ctx, r.ID); err != nil {
		return err
	}
	isExecuting, err := r.queue.mayStillExecute(ctx, &r.run)
	if isExecuting || !runformat.IsFinished(r.Status) {
		return fmt.Errorf("%w: run %q may still be executing a step; wait until its lease has ended", mongostore.ErrConflict, r.ID)
	}
	return err
}

// detachCheckpoints switches r to an empty generation, and lists its old generations and its stream in Orphans, for deletion. If Erase
// deleted the run first, a crash would leave checkpoints that a repeated Erase cannot find. If it deleted the checkpoints first, Resume
// could reopen the run, which would then repeat its steps.
func (e *Engine) detachCheckpoints(ctx context.Context, r *erasedRun) error {
	r.Orphans = slices.Concat(r.Orphans, r.KeptGenerations())
	if r.Stream.Exists() {
		r.Orphans = append(r.Orphans, r.Stream.Origin)
	}
	r.GenerationState, r.EndedPeriods, r.Stream = e.newGeneration(r.Input), nil, runformat.Stream{}
	// Count a restart. Otherwise a Rewind of the parent would conclude from the empty history that r has had no effect, and repeat r.
	r.Restarts++
	r.packIfNearlyFull()
	_, err := r.queue.runs.Commit(ctx, &r.run, mongostore.Changes{})
	return r.conflictIfGone(err)
}

func (r *erasedRun) delete(ctx context.Context) error {
	if err := r.queue.orphanCleaner.DeleteRun(ctx, r.ID, &r.State); err != nil {
		return err
	}
	isDeleted, err := r.queue.leases.DeleteIfUnchanged(ctx, &r.run)
	if err == nil && !isDeleted {
		err = mongostore.ErrNotFound
	}
	return r.conflictIfGone(err)
}

// conflictIfGone turns ErrNotFound for one run into ErrConflict. The caller of Erase would take ErrNotFound to mean that nothing is left to
// erase, although other runs of the tree may remain.
func (r *erasedRun) conflictIfGone(err error) error {
	if errors.Is(err, mongostore.ErrNotFound) {
		return fmt.Errorf("%w: run %q has changed during the erasure; repeat the erasure", mongostore.ErrConflict, r.ID)
	}
	return err
}
