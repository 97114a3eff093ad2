package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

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
// or free a slot. It also does so, with the remedy, if a deleted run has left a child that may or may not be a descendant. Nothing is
// deleted then, unless a run has changed during the call.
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
	err = forgetNotifications(ctx, slices.Concat(levels...))
	if err != nil {
		return err
	}
	for _, level := range slices.Backward(levels) { // children first, because a repeated call finds them through their parents
		if err := forEachConcurrently(level, func(r *erasedRun) error { return r.delete(ctx) }); err != nil {
			return err
		}
	}
	return nil
}

func forgetNotifications(ctx context.Context, runs []*erasedRun) error {
	idsByQueue := map[*queue][]string{}
	for _, r := range runs {
		idsByQueue[r.queue] = append(idsByQueue[r.queue], r.id)
	}
	for q, ids := range idsByQueue {
		err := q.notifications.ForgetNotifications(ctx, ids)
		if err != nil {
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

// erasedRun identifies a run that Erase deletes. A tree can have any number of large runs, so each use of a run loads it again.
type erasedRun struct {
	queue      *queue
	id         string
	parent     RunRef
	link       runformat.ParentLink
	version    int64         // 0 if the run has not been loaded
	generation bson.ObjectID // distinguishes the run from a later one with the same ID and version
	isFinished bool
	children   []*erasedRun
}

func (r *erasedRun) ref() RunRef { return RunRef{Queue: r.queue.name, ID: r.id} }

// identify loads the run, and fills in r. Erase later deletes the run only if nothing else has changed its version or generation.
func (r *erasedRun) identify(ctx context.Context) error {
	stored := new(run)
	if err := r.queue.runs.Load(ctx, r.id, stored); err != nil {
		return err
	}
	r.parent = RunRef{Queue: stored.Parent.Queue, ID: stored.ParentID}
	r.link = stored.Parent
	r.version = stored.Version
	r.generation = stored.Generation
	r.isFinished = runformat.IsFinished(stored.Status)
	return nil
}

// loadUnchanged returns the whole run, or ErrConflict if anything but Erase has changed it since identify.
func (r *erasedRun) loadUnchanged(ctx context.Context) (*run, error) {
	stored := new(run)
	err := r.queue.runs.Load(ctx, r.id, stored)
	if err == nil && (stored.Version != r.version || stored.Generation != r.generation) {
		err = mongostore.ErrNotFound
	}
	return stored, r.conflictIfGone(err)
}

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
	root := &erasedRun{queue: e.queue, id: id}
	isSeen := map[RunRef]bool{root.ref(): true} // reused IDs can make a run its own descendant
	for level := []*erasedRun{root}; len(level) > 0; {
		if err := forEachConcurrently(level, func(r *erasedRun) error { return e.checkAndReadChildren(ctx, r, queues) }); err != nil {
			return nil, err
		}
		var next []*erasedRun
		for _, parent := range level {
			for _, child := range parent.children {
				if !isSeen[child.ref()] {
					isSeen[child.ref()] = true
					next = append(next, child)
				}
			}
		}
		levels = append(levels, slices.DeleteFunc(level, func(r *erasedRun) bool { return r.version == 0 }))
		level = next
	}
	if len(slices.Concat(levels...)) == 0 {
		return nil, fmt.Errorf("%w: run %q", mongostore.ErrNotFound, id)
	}
	return levels, nil
}

// checkAndReadChildren checks that parent may be erased, and then reads its children. In the other order, a parent could start another
// child and finish between the two reads, and Erase would miss that child.
func (e *Engine) checkAndReadChildren(ctx context.Context, parent *erasedRun, queues []string) error {
	stored, err := parent.loadAndCheck(ctx)
	if errors.Is(err, mongostore.ErrNotFound) {
		stored = new(run)
	} else if err != nil {
		if parent.queue != e.queue {
			err = fmt.Errorf("%w (in the queue %q)", err, parent.queue.name)
		}
		return err
	}
	queues = slices.Compact(slices.Sorted(slices.Values(slices.Concat(queues, stored.ChildQueues))))
	children, err := e.identifyChildrenIn(ctx, queues, []string{parent.id})
	if err != nil {
		return err
	}
	// Other queues may use the parent's ID too.
	parent.children = slices.DeleteFunc(children, func(child *erasedRun) bool { return child.parent != parent.ref() })
	doubts := []error{e.checkDeletedChildren(ctx, parent, slices.Concat(stored.Orphans, stored.KeptGenerations()), queues)}
	for _, child := range parent.children {
		// Each earlier generation of the parent had a lower Restarts, or is listed; see isLeftover.
		if !stored.StartedAt.IsZero() && child.link.Restarts >= stored.Restarts && !stored.listsGeneration(child.link.Generation) {
			doubts = append(doubts, parent.doubtError(child, child.ref(), "is the child of a deleted run that had the ID %q", parent.id))
		}
	}
	return errors.Join(doubts...)
}

// listsGeneration reports whether the generation is known to be one of r's. A period that r has not kept is usually unknown.
func (r *run) listsGeneration(generation bson.ObjectID) bool {
	return slices.Contains(slices.Concat(r.generations(), r.KeptGenerations(), r.Orphans), generation)
}

// doubtError asks the operator to decide whether the run left, which is related to r as the format says, is erased with r.
func (r *erasedRun) doubtError(left *erasedRun, eraseFirst RunRef, format string, args ...any) error {
	const remedy = "to erase it too, first erase %q in the queue %q. Otherwise erase each child of %q, and then delete %q"
	return fmt.Errorf("%w: run %q %s; "+remedy,
		mongostore.ErrConflict, left.id, fmt.Sprintf(format, args...), eraseFirst.ID, eraseFirst.Queue, r.id, r.id)
}

func (e *Engine) identifyChildrenIn(ctx context.Context, queues, parentIDs []string) (children []*erasedRun, _ error) {
	const maxIDsPerQuery = 1000
	for _, name := range queues {
		q, err := e.queueNamed(name)
		if err != nil {
			return nil, err
		}
		for ids := range slices.Chunk(parentIDs, maxIDsPerQuery) {
			rows, err := q.queries.Children(ctx, ids, 0)
			if err != nil {
				return nil, err
			}
			for _, row := range rows {
				child := &erasedRun{queue: q, id: row.ID}
				if err := child.identify(ctx); err == nil {
					children = append(children, child)
				} else if !errors.Is(err, mongostore.ErrNotFound) {
					return nil, err
				}
			}
		}
	}
	return children, nil
}

// checkDeletedChildren returns ErrConflict if a child of parent has been deleted, as by the retention, but a run still names that child as
// its parent. Skipping that run could leave the customer's data behind. Erasing it could destroy another customer's data, because another
// run may have used the deleted child's ID. So the operator must decide, unless an existing run with that ID has started the run.
func (e *Engine) checkDeletedChildren(ctx context.Context, parent *erasedRun, generations []bson.ObjectID, queues []string) error {
	isDeleted := map[string]bool{}
	for _, generation := range generations {
		ids, err := parent.queue.checkpoints.ReadStartedChildren(ctx, generationID{Generation: generation, Run: parent.id})
		if err != nil {
			return err
		}
		for _, id := range ids {
			isDeleted[id] = true
		}
	}
	for _, child := range parent.children {
		delete(isDeleted, child.id)
	}
	candidates, err := e.identifyChildrenIn(ctx, queues, slices.Sorted(maps.Keys(isDeleted)))
	doubts := []error{err}
	const relation = "may descend from %q through the deleted run %q"
	for _, r := range candidates {
		namesake := new(run)
		q, err := e.queueNamed(r.parent.Queue)
		if err == nil {
			err = q.runs.Load(ctx, r.parent.ID, namesake)
		}
		switch {
		case errors.Is(err, mongostore.ErrNotFound):
			return parent.doubtError(r, r.parent, relation, parent.id, r.parent.ID)
		case err != nil:
			return err
		case !namesake.listsGeneration(r.link.Generation): // name each such run, because only some of them may be descendants
			doubts = append(doubts, parent.doubtError(r, r.ref(), relation, parent.id, r.parent.ID))
		}
	}
	return errors.Join(doubts...)
}

// loadAndCheck returns the whole run, or an error unless r may be erased. If r is the root of the tree, it first calls identify. The
// version is thus always recorded before the check, so that detachCheckpoints fails if the run is resumed after the check.
func (r *erasedRun) loadAndCheck(ctx context.Context) (*run, error) {
	if r.version == 0 {
		if err := r.identify(ctx); err != nil {
			return nil, err
		}
	}
	stored, err := r.queue.checkDeletable(ctx, r.id)
	if err != nil {
		return nil, err
	}
	isExecuting, err := r.queue.mayStillExecute(ctx, stored)
	if isExecuting || !r.isFinished {
		return nil, fmt.Errorf("%w: run %q may still be executing a step; wait until its lease has ended", mongostore.ErrConflict, r.id)
	}
	return stored, err
}

// detachCheckpoints switches r to an empty generation, and lists its old generations and its stream in Orphans, for deletion. If Erase
// deleted the run first, a crash would leave checkpoints that a repeated Erase cannot find. If it deleted the checkpoints first, Resume
// could reopen the run, which would then repeat its steps.
func (e *Engine) detachCheckpoints(ctx context.Context, erased *erasedRun) error {
	r, err := erased.loadUnchanged(ctx)
	if err != nil {
		return err
	}
	r.Orphans = slices.Concat(r.Orphans, r.KeptGenerations())
	if r.Stream.Exists() {
		r.Orphans = append(r.Orphans, r.Stream.Origin)
	}
	r.GenerationState = e.newGeneration(payload{}) // a rerun would keep the input with this period
	r.EndedPeriods = nil
	r.Stream = runformat.Stream{}
	// Count a restart. Otherwise a Rewind of the parent would conclude from the empty history that r has had no effect, and repeat r.
	r.Restarts++
	r.packIfNearlyFull()
	if _, err := erased.queue.runs.Commit(ctx, r, mongostore.Changes{}); err != nil {
		return erased.conflictIfGone(err)
	}
	erased.version = r.Version
	erased.generation = r.Generation
	return nil
}

func (r *erasedRun) delete(ctx context.Context) error {
	stored, err := r.loadUnchanged(ctx)
	if err != nil {
		return err
	}
	if err := r.queue.orphanCleaner.DeleteRun(ctx, r.id, &stored.State); err != nil {
		return err
	}
	isDeleted, err := r.queue.leases.DeleteIfUnchanged(ctx, stored)
	if err == nil && !isDeleted {
		err = mongostore.ErrNotFound
	}
	return r.conflictIfGone(err)
}

// conflictIfGone turns ErrNotFound for one run into ErrConflict. The caller of Erase would take ErrNotFound to mean that nothing is left to
// erase, although other runs of the tree may remain.
func (r *erasedRun) conflictIfGone(err error) error {
	if errors.Is(err, mongostore.ErrNotFound) {
		return fmt.Errorf("%w: run %q has changed during the erasure; repeat the erasure", mongostore.ErrConflict, r.id)
	}
	return err
}
