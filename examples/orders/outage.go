package main

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

const (
	outageDuration   = 4 * time.Second // until the shard's restart begins
	shardedOpTimeout = time.Second     // a call to a dead shard occupies its worker for this long
	shardedSeqBlock  = 1000            // keeps most commits away from the counters on the primary shard
)

// runOnCluster is run while chunks move, with one shard outage after a third of the orders.
func (s *shop) runOnCluster(ctx context.Context, c *cluster) error {
	for _, phase := range []func() error{
		func() error { return s.runWhileChunksMove(ctx, c, s.cfg.Orders/3) },
		func() error { return s.runOutage(ctx, c) },
		func() error { return s.runWhileChunksMove(ctx, c, s.cfg.Orders) },
	} {
		if err := phase(); err != nil {
			return err
		}
	}
	return c.printDistribution(ctx, s.screen)
}

func (s *shop) runWhileChunksMove(ctx context.Context, c *cluster, target int) error {
	c.startMoving(ctx)
	defer c.stopMoving()
	return s.run(ctx, target)
}

// runOutage kills a shard, keeps placing orders, and restarts the shard. It then places the same orders again,
// because those of the dead shard have failed; the others are deduplicated.
func (s *shop) runOutage(ctx context.Context, c *cluster) error {
	name := mongod.ShardName(killedShard)
	process := c.Shards()[killedShard][0]
	if err := process.Kill(); err != nil {
		return err
	}
	killed := time.Now()
	first := s.started
	s.screen.Line("  shard %s is down: sent SIGKILL after %d orders and %d chunk moves", name, s.finished, c.chunksMoved.Load())
	if err := s.placeOrdersDuringOutage(ctx, c); err != nil {
		return err
	}
	restartCtx, cancel := context.WithTimeout(ctx, mongod.ShardedStartTimeout)
	defer cancel()
	if err := process.Restart(restartCtx); err != nil {
		return err
	}
	for { // Stats needs every shard
		if _, err := s.engine.Store.Stats(restartCtx); err == nil {
			break
		}
		if err := s.fleet.Sleep(restartCtx, progressInterval); err != nil {
			return err
		}
	}
	s.screen.Line("  shard %s is back after %.1f s", name, time.Since(killed).Seconds())
	attempted := s.started - first
	s.started = first
	return s.placeOrders(ctx, attempted)
}

// placeOrdersDuringOutage reads the progress from the healthy shard, because a listing needs all shards.
func (s *shop) placeOrdersDuringOutage(ctx context.Context, c *cluster) error {
	before, err := c.readShard(ctx, primaryShard)
	if err != nil {
		return err
	}
	const format = "  meanwhile on %s: %d commits, %d orders placed, %d finished"
	for until := time.Now().Add(outageDuration); ; {
		callCtx, cancel := context.WithTimeout(ctx, shardedOpTimeout/2)
		_ = s.placeOrders(callCtx, concurrency) // runOutage repeats these calls
		cancel()
		if err := s.fleet.Sleep(ctx, progressInterval); err != nil {
			return err
		}
		now, err := c.readShard(ctx, primaryShard)
		if err != nil {
			return err
		}
		progress := []any{mongod.ShardName(primaryShard), now.Commits - before.Commits, now.Orders - before.Orders, now.FinishedOrders - before.FinishedOrders}
		if time.Now().After(until) {
			s.screen.Line(format, progress...)
			return nil
		}
		s.screen.Progress(format, progress...)
	}
}
