package flow

import (
	"context"
	"errors"
	"sync"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin/hook"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/limits"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/shardkey"
)

// queue is the storage of the runs of one queue.
type queue struct {
	name        string
	runs        *mongostore.Store
	leases      hook.RunLeases
	checkpoints *checkpointStore
	orphans     *orphanCleaner
	clock       mongostore.Clock
	limits      func() (*limits.Set, error) // fails only if the names of the limits' collections would be too long
}

func openQueue(root support, name string) (*queue, error) {
	runs, err := root.Queue(name)
	if err != nil {
		return nil, err
	}
	q := &queue{name: name, runs: runs, leases: supportOf(runs), checkpoints: newCheckpointStore(supportOf(runs))}
	q.orphans, q.clock = installOrphanCleaner(q), root.Config().Clock
	q.limits = sync.OnceValues(func() (*limits.Set, error) { return limits.Open(runs) })
	return q, nil
}

func (e *Engine) queueNamed(name string) (*queue, error) {
	if name == e.name {
		return e.queue, nil
	}
	if q, ok := e.otherQueues.Load(name); ok {
		return q.(*queue), nil
	}
	q, err := openQueue(e.root, name)
	if err == nil {
		e.otherQueues.Store(name, q)
	}
	return q, err
}

// update changes a run as mongostore.Store.Update does. key, if not empty, deduplicates the change.
func (q *queue) update(ctx context.Context, id, key string, change func(*run, *mongostore.Changes) error) error {
	return q.updateInto(ctx, id, new(run), mongostore.UpdateOptions{EventID: key}, change)
}

// updateInto is like update, and leaves the stored run in r.
func (q *queue) updateInto(
	ctx context.Context, id string, r *run, opts mongostore.UpdateOptions, change func(*run, *mongostore.Changes) error,
) error {
	var before []ticket
	res, err := q.runs.Update(ctx, id, r, opts, func(ch *mongostore.Changes) error {
		before = r.Tickets
		return r.change(func() error { return change(r, ch) })
	})
	if !res.Deduplicated {
		q.nudgeChanged(before, r.Tickets, err)
	}
	return err
}

// change calls fn, which changes r outside an activation, and prepares r for the commit.
func (r *run) change(fn func() error) error {
	wasClean := r.isClean()
	err := fn()
	r.setCleanVersion(wasClean)
	if r.TicketsRespected.Version == r.Version {
		r.markTicketsRespected(r.TicketsRespected.Attempt)
	}
	r.packIfNearlyFull()
	return err
}

// errUnchanged ends an update without a commit.
var errUnchanged = errors.New("the run needs no change")

func unlessUnchanged(err error) error {
	if errors.Is(err, errUnchanged) {
		return nil
	}
	return err
}

// Setup creates the collections and indexes of the engine's queue, as mongostore.Store.Setup does and with the same
// errors. Run and Drain call it, unless their database user lacks the privileges. Call it yourself from a deploy job in
// that case, or if you start runs in transactions before any engine has run. Call it again when Options.Limits gets its first limit.
func (e *Engine) Setup(ctx context.Context) error {
	ctx, err := withoutTransaction(ctx)
	if err != nil {
		return err
	}
	if err := e.runs.Setup(ctx); err != nil {
		return err
	}
	if err := e.setUpCheckpoints(ctx); err != nil {
		return supportOf(e.runs).WrapSetupError(err)
	}
	if err := e.setUpLimits(ctx); err != nil {
		return err
	}
	e.isSetUp.Store(true)
	return nil
}

// setUpOnce calls Setup until it has succeeded. If the database user lacks the privileges, it leaves the setup to a deploy job.
func (e *Engine) setUpOnce(ctx context.Context) error {
	if e.isSetUp.Load() {
		return nil
	}
	err := e.Setup(ctx)
	if mongox.HasCode(err, mongox.CodeUnauthorized) {
		e.cfg.Logger.Info("flow: this user may not create collections and indexes; call Engine.Setup as another user", "queue", e.name)
		e.isSetUp.Store(true)
		return nil
	}
	return err
}

func (e *Engine) setUpCheckpoints(ctx context.Context) error {
	ctx, cancel := e.root.WithOpTimeout(ctx)
	defer cancel()
	coll := e.checkpoints.coll
	if err := indexes.CreateCollection(ctx, coll.Collection); err != nil {
		return err
	}
	if routing, err := coll.Routing(ctx); err != nil || !routing.IsSharded() {
		return err
	}
	return shardkey.ByRun.Check(ctx, coll.Collection)
}

// Shard does what Setup does, and shards the runs and the checkpoints of the engine's queue by a hash of the run
// ID. Otherwise it works like mongostore.Store.Shard, and returns the same errors.
func (e *Engine) Shard(ctx context.Context) error {
	ctx, err := withoutTransaction(ctx)
	if err != nil {
		return err
	}
	shardRuns := func(ctx context.Context) error {
		if err := e.runs.Shard(ctx, mongostore.ShardOptions{}); err != nil {
			return err
		}
		if err := e.setUpCheckpoints(ctx); err != nil {
			return err
		}
		return e.setUpLimits(ctx)
	}
	request := shardkey.Request{Collection: e.checkpoints.coll.Collection, Key: shardkey.Hashed(shardkey.ByRun.Field)}
	return supportOf(e.runs).WrapSetupError(shardkey.Shard(ctx, e.root.WithOpTimeout, shardRuns, request))
}
