package flow

import (
	"context"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/shardkey"
)

// Setup creates the collections and indexes of the engine's queue, as mongostore.Store.Setup does and with the same
// errors. Run and Drain call it, unless their database user lacks the privileges. Call it yourself from a deploy job in
// that case, or if you start runs in transactions before any engine has run. Call it again when Options.Limits gets its first limit.
// Run and Drain do not delay any run for the indexes that serve only List, Stats, the monitor and the search for children to cancel.
func (e *Engine) Setup(ctx context.Context) error {
	ctx, err := rejectOpenTransaction(ctx)
	if err != nil {
		return err
	}
	if err := e.setUpForExecution(ctx); err != nil {
		return err
	}
	if err := e.queries.CreateIndexes(ctx); err != nil {
		return err
	}
	e.isSetUp.Store(true)
	return nil
}

func (e *Engine) setUpForExecution(ctx context.Context) error {
	if err := e.runs.Setup(ctx); err != nil {
		return err
	}
	if err := e.setUpCheckpoints(ctx); err != nil {
		return admin.FlowSupportOf(e.runs).WrapSetupError(e.checkpoints.Coll, err)
	}
	return e.setUpLimits(ctx)
}

// setUpOnce does the work of Setup, unless that has already succeeded. If the database user lacks the privileges, it leaves the setup to a
// deploy job. If the queue has runs, it leaves the optional indexes to buildDeferredIndexes, so that the runs do not have to
// wait for an index build after an upgrade.
func (e *Engine) setUpOnce(ctx context.Context) error {
	if e.isSetUp.Load() {
		return nil
	}
	err := mongox.Retry(ctx, e.setUpForExecution)
	if err == nil && !e.queries.IsEmpty(mongox.MarkRetried(ctx)) { // if IsEmpty times out, the optional indexes are deferred too
		e.hasDeferredIndexes.Store(true)
	} else if err == nil {
		err = mongox.Retry(ctx, e.queries.CreateIndexes)
	}
	err = e.ignoreUnauthorized(err)
	if err == nil {
		e.isSetUp.Store(true)
	}
	return err
}

// buildDeferredIndexes creates the optional indexes. It only logs an error, because runs execute without them.
func (e *Engine) buildDeferredIndexes(ctx context.Context) {
	if !e.hasDeferredIndexes.Load() {
		return
	}
	err := e.ignoreUnauthorized(mongox.Retry(ctx, e.queries.CreateIndexes))
	if e.hasDeferredIndexes.Store(err != nil); err != nil && ctx.Err() == nil {
		e.log.Warn("flow: failed to build the indexes for listing runs; will retry", "queue", e.name, "error", err)
	}
}

func (e *Engine) ignoreUnauthorized(err error) error {
	if mongox.HasCode(err, mongox.CodeUnauthorized) {
		e.cfg.Logger.Info("flow: this user may not create collections and indexes; call Engine.Setup as another user", "queue", e.name)
		return nil
	}
	return err
}

func (e *Engine) setUpCheckpoints(ctx context.Context) error {
	ctx, cancel := e.userStore.WithOpTimeout(ctx)
	defer cancel()
	coll := e.checkpoints.Coll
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
	ctx, err := rejectOpenTransaction(ctx)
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
		if err := e.setUpLimits(ctx); err != nil {
			return err
		}
		return e.queries.CreateIndexes(ctx)
	}
	request := shardkey.Request{Collection: e.checkpoints.Coll.Collection, Key: shardkey.Hashed(shardkey.ByRun.Field)}
	return admin.FlowSupportOf(e.runs).WrapSetupError(e.checkpoints.Coll, shardkey.Shard(ctx, e.userStore.WithOpTimeout, shardRuns, request))
}
