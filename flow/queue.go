package flow

import (
	"context"
	"errors"
	"sync"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// queue is the storage of the runs of one queue.
type queue struct {
	name          string
	runs          *mongostore.Store
	leases        admin.RunLeases
	queries       *runquery.Queue
	checkpoints   *runlog.Store
	orphanCleaner *runlog.OrphanCleaner
	clock         mongostore.Clock
	parentWakes   parentWakes
	openLimits    func() (*limits.Set, error) // opens the queue's limits once; fails only if their collection names would be too long
}

func openQueue(root admin.FlowSupport, name string) (*queue, error) {
	runs, err := root.Queue(name)
	if err != nil {
		return nil, err
	}
	q := &queue{name: name, runs: runs, leases: admin.FlowSupportOf(runs), checkpoints: runlog.NewStore(runs, admin.FlowSupportOf(runs))}
	q.clock, q.queries = admin.FlowSupportOf(runs).Config().Clock, runquery.Open(runs)
	q.orphanCleaner = runlog.InstallOrphanCleaner(q.checkpoints, q.queries.ScheduleIDs)
	q.openLimits = sync.OnceValues(func() (*limits.Set, error) { return limits.Open(runs) })
	return q, nil
}

func (e *Engine) queueNamed(name string) (*queue, error) {
	if name == e.name {
		return e.queue, nil
	}
	if q, ok := e.otherQueues.Load(name); ok {
		return q.(*queue), nil
	}
	q, err := openQueue(e.userStore, name)
	if err == nil {
		e.otherQueues.Store(name, q)
	}
	return q, err
}

// update changes a run as mongostore.Store.Update does.
func (q *queue) update(ctx context.Context, id string, change func(*run, *mongostore.Changes) error) error {
	return q.updateInto(ctx, id, new(run), mongostore.UpdateOptions{}, change)
}

// updateInto is like update, and leaves the stored run in r.
func (q *queue) updateInto(
	ctx context.Context, id string, r *run, opts mongostore.UpdateOptions, change func(*run, *mongostore.Changes) error,
) error {
	var before []ticket
	res, err := q.runs.Update(ctx, id, r, opts, func(ch *mongostore.Changes) error {
		before = r.Tickets
		return r.applyExternalChange(func() error { return change(r, ch) })
	})
	if !res.Deduplicated {
		q.nudgeLimitsIfChanged(&r.Header, before, r.Tickets, err)
	}
	return err
}

// applyExternalChange calls fn, which changes r outside an activation, and prepares r for the commit.
func (r *run) applyExternalChange(fn func() error) error {
	wasClean := r.isClean()
	err := fn()
	r.setCleanVersion(wasClean)
	if r.TicketsRespected.Version == r.Version {
		r.recordNoWaitingStepBegan(r.TicketsRespected.Attempt)
	}
	r.packIfNearlyFull()
	return err
}

// errUnchanged ends an update without a commit.
var errUnchanged = errors.New("the run needs no change")

func ignoreErrUnchanged(err error) error {
	if errors.Is(err, errUnchanged) {
		return nil
	}
	return err
}
