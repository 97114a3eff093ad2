package flow

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// descendant is a finished run below the one that is rewound.
type descendant struct {
	run
	queue  *queue
	start  string        // the call with which the rewound run has started this run or its ancestor
	stored []*checkpoint // the run's checkpoints; loaded only if the rewind deletes the run
}

// planDescendants lists the descendants to delete in w.deleted. It adds the results of the kept children to w.kept, because a child
// notifies only the generation that has started it, so the new generation would wait forever.
func (w *rewind) planDescendants(ctx context.Context) error {
	queues, err := w.queries.QueueNames(ctx) // RunChild does not record its child's queue
	if err != nil {
		return err
	}
	for level := []*descendant{{run: *w.run, queue: w.queue}}; len(level) > 0; {
		children, errs := make([][]*descendant, len(level)), make([]error, len(level))
		wait.RunConcurrently(len(level), func(i int) { children[i], errs[i] = w.readChildren(ctx, level[i], queues) })
		if err := cmp.Or(errs...); err != nil {
			return err
		}
		level = slices.Concat(children...)
		for _, d := range level {
			if err := w.planDescendant(ctx, d); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *rewind) readChildren(ctx context.Context, parent *descendant, queues []string) (children []*descendant, _ error) {
	for _, name := range queues {
		q, err := w.queueNamed(name)
		if err != nil {
			return nil, err
		}
		runs, err := q.loadChildren(ctx, []string{parent.ID})
		if err != nil && !mongox.IsAccessDenied(err) { // skip a queue without privileges; checkChildren refuses if a needed child is missing
			return nil, err
		}
		for _, r := range runs {
			d := &descendant{run: *r, queue: q, start: cmp.Or(parent.start, runformat.ChildStartKind.Call(r.ID))}
			// A repeated rewind must not delete the children that the run has started since the first rewind.
			if parent.hasStarted(&d.run) && (!w.preview.IsRepeat || d.Parent.Generation != w.run.Generation) {
				children = append(children, d)
			}
		}
	}
	return children, nil
}

// loadChildren returns the runs of q whose parent has one of the IDs. That parent may be in any queue.
func (q *queue) loadChildren(ctx context.Context, parentIDs []string) (children []*run, _ error) {
	rows, err := q.queries.Children(ctx, parentIDs, 0)
	for _, row := range rows {
		child := new(run)
		if err := q.runs.Load(ctx, row.ID, child); err == nil {
			children = append(children, child)
		} else if !errors.Is(err, mongostore.ErrNotFound) {
			return nil, err
		}
	}
	return children, err
}

func (w *rewind) planDescendant(ctx context.Context, d *descendant) error {
	isLeased, err := d.queue.mayStillExecute(ctx, &d.run)
	switch {
	case err != nil:
	case !runformat.IsFinished(d.Status) || isLeased:
		return refuse("the descendant %q has not finished; wait for it, or cancel it", d.ID)
	case w.kept.Get(d.start) == nil:
		w.deleted = append(w.deleted, d)
		d.stored, err = d.queue.checkpoints.Read(ctx, d.generationID())
	case w.run.hasStarted(&d.run):
		w.kept.Add(d.resultForParent(runformat.ChildCall(d.ID, d.Parent.Resumes), w.now()))
	}
	return err
}

// mayStillExecute reports whether r was terminated while an engine still holds its lease, and so may still be executing a step. A run whose
// own function has failed has FailedIn set, and needs no read of the lease. Resume does not clear FailedIn, however, so a resumed run may
// have been terminated since.
func (q *queue) mayStillExecute(ctx context.Context, r *run) (isLeased bool, err error) {
	if r.Status == runformat.Failed && (r.FailedIn != r.Generation || r.WasResumed()) {
		_, isLeased, err = q.leases.CheckPause(ctx, r.ID)
	}
	return isLeased, err
}

// checkChildren refuses to repeat a child that has had a successful action, or whose history is incomplete and may hide one. It also
// refuses to keep a child whose result is lost, because the run would wait for it forever.
func (w *rewind) checkChildren() error {
	const refusal = "the descendant %q %s; keep %q as an exception, rewind to a later checkpoint, or start a new run"
	exists := map[[2]string]bool{} // by the IDs of the parent and the child
	for _, d := range w.deleted {
		exists[[2]string{d.ParentID, d.ID}] = true
		actions := runlog.NewHistory(d.generationID(), d.stored).Actions(d.Status, &d.GenerationState)
		if slices.ContainsFunc(actions, func(a runlog.Action) bool { return a.State != runformat.ActionFailed }) {
			return refuse(refusal, d.ID, "has an action that may have succeeded", d.start)
		} else if d.Restarts > 0 {
			return refuse(refusal, d.ID, "has continued as new, so its earlier effects are unknown", d.start)
		}
	}
	for _, parent := range append([]*descendant{{run: *w.run, stored: w.dropped}}, w.deleted...) {
		for _, cp := range parent.stored {
			if id, ok := cp.StartedChild(); ok && !exists[[2]string{parent.ID, id}] {
				return refuse(refusal, id, "was deleted or may not be read, so its effects are unknown", cmp.Or(parent.start, cp.Name))
			}
		}
	}
	if lost := w.run.unfinishedChildren(slices.Collect(maps.Values(w.kept.All()))); len(lost) > 0 {
		return refuse("%q has no result, and the child was deleted, may not be read or is being resumed; resume the run, or start a new one",
			lost[0].Name)
	}
	return nil
}

// deleteDescendants deletes children before their parents, so that a repeated call still finds the rest.
func (w *rewind) deleteDescendants(ctx context.Context) error {
	for _, d := range slices.Backward(w.deleted) {
		isDeleted, err := d.queue.leases.DeleteIfUnchanged(ctx, &d.run)
		if isDeleted {
			err = d.queue.orphanCleaner.DeleteRun(ctx, d.ID, &d.State)
		}
		if err != nil && !errors.Is(err, mongostore.ErrNotFound) {
			return err
		}
	}
	return nil
}
