package mongostore

import (
	"context"
	"errors"
	"fmt"

	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/shardkey"
)

// ShardOptions configures Store.Shard. The zero value suits any IDs.
type ShardOptions struct {
	// SplitAt lists up to 1,000 non-empty IDs in strictly ascending byte order. If it is empty, the shard key is
	// {_id: "hashed"}. Otherwise the key is {_id: 1}, which spreads the load only if IDs are random. The
	// collection is then split so that each listed ID starts a range, and the ranges go to the shards in turn,
	// in the byte order of the shards' names. For example, three IDs give each of four shards one range.
	SplitAt []string
}

const maxSplitPoints = 1000

func (o ShardOptions) validate() error {
	if len(o.SplitAt) > maxSplitPoints {
		return invalidFieldError("ShardOptions.SplitAt", fmt.Sprintf("has %d IDs; the limit is %d", len(o.SplitAt), maxSplitPoints))
	}
	for i, id := range o.SplitAt {
		field := fmt.Sprintf("ShardOptions.SplitAt[%d]", i)
		if err := validateRequiredText(field, id); err != nil {
			return err
		}
		if i > 0 && id <= o.SplitAt[i-1] {
			return invalidFieldError(field, "must be greater than the ID before it")
		}
	}
	return nil
}

// Shard does what Setup does, and shards the executions collection by _id. The collection may hold data and be
// in use. Shard is idempotent and safe to call from many processes at once. After an interruption, call it
// again to continue.
//
// With a hashed key, an empty collection is spread over all shards at once. Existing documents stay on their
// shard until the cluster's balancer moves them. With SplitAt, Shard itself moves the ranges and waits for them.
// A repeated call moves nothing, unless the balancer has moved a range or the set of shards has changed. Moving a
// range back to a shard fails until that shard has deleted its old copy, by default 15 minutes after the range left.
//
// Config.OpTimeout does not apply to index builds and migrations. A deadline of ctx or the client's Timeout
// does. Shard needs more privileges than Setup; see docs/reference.md#privileges.
//
// The server's orphanCleanupDelaySecs sets how long a shard keeps its old copy of a range. If that copy has made a move fail, call Shard
// again after that time. The balancer moves documents only once the shards differ by several chunks.
//
// If the collection is sharded and Config.SeqBlock is not above 1, Setup and Shard log a warning, provided that the user may read
// config.collections.
//
// While a shard is down, a call that was batched with a call for that shard is about 250 ms late, and may return ErrUnknownOutcome instead
// of ErrExists. The sweeps fail, and Claim and Drain time out instead of reporting that nothing is due. Without the primary shard, Delete
// succeeds only after its timeout, and relays poll every second.
//
// Relays and buses log a warning during such an outage. Each poll takes 100 ms, and occasionally 1 to 8 s in case the shard is only slow. A
// claim stalls its relay for about Config.OpTimeout if it is in flight when the shard fails, or if it includes a shard without a majority.
//
// Returns ErrInvalid, and changes nothing, if opts is invalid, ctx has an open transaction, the server is not a
// router (mongos), the collection is already sharded by another key than opts asks for, or it has a unique
// index that does not start with _id. Also returns the errors of Setup.
func (s *Store) Shard(ctx context.Context, opts ShardOptions) error {
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return err
	}
	if err := opts.validate(); err != nil {
		return err
	}
	request := shardkey.Request{Collection: s.executions.Collection, Key: shardkey.Hashed("_id"), SplitAt: opts.SplitAt}
	if len(opts.SplitAt) > 0 {
		request.Key = shardkey.Ranged("_id")
	}
	if err = shardkey.Shard(ctx, s.withOpTimeout, s.setUpCollections, request); err == nil {
		s.warnIfShardedWithoutSeqBlock(ctx)
	} else if errors.As(err, new(*indexes.MismatchError)) {
		return wrapSetupErr(s.executions.Collection, err)
	}
	return wrapDriverError("shard", s.executions.Name(), err)
}

// checkShardKeys rejects a shard key under which two shards could store the same ID.
func (s *Store) checkShardKeys(ctx context.Context) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if routing, err := s.executions.Routing(ctx); err != nil || !routing.IsSharded() {
		return err
	}
	return shardkey.ByID.Check(ctx, s.executions.Collection, s.counters.Collection)
}

// warnIfShardedWithoutSeqBlock only advises, so it ignores errors. It is silent in a tool, whose Config is not the application's.
func (s *Store) warnIfShardedWithoutSeqBlock(ctx context.Context) {
	if s.cfg.SeqBlock > 1 || hook.KeepsStoredSettings(ctx) || !s.executions.KnownRouting().IsSharded() {
		return
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if layout, err := shardkey.Read(ctx, s.executions.Collection); err == nil && layout.Key != nil {
		s.cfg.Logger.Warn("mongostore: "+shardkey.SeqBlockProblem+"; "+shardkey.SeqBlockAdvice, "collection", s.executions.Name())
	}
}
