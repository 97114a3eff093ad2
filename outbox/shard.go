package outbox

import (
	"context"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/shardkey"
)

// Shard does what Setup does, and shards the collections: events and keys by {_id: "hashed"}, and deliveries by
// {key: "hashed"}. The deliveries of one Message.Key are therefore on one shard, and so are all deliveries without a key.
//
// The collections may hold data and be in use. Shard is idempotent and safe to call from many processes at once. After an
// interruption, call it again to continue. It needs more privileges than Setup; see docs/privileges.md#privileges.
//
// Returns ErrInvalid, and changes nothing, if ctx has an open transaction, the server is not a router (mongos), a
// collection is already sharded by another key, or it has a unique index that does not start with the field of its shard
// key. Also returns the errors of Setup.
//
// See docs/sharding.md.
func (s *Store) Shard(ctx context.Context) error {
	ctx, err := rejectTransaction(ctx)
	if err == nil {
		err = shardkey.Shard(ctx, s.withOpTimeout, s.Setup,
			shardkey.Request{Collection: s.deliveries, Key: shardkey.Hashed(shardkey.ByOrderingKey.Field)},
			shardkey.Request{Collection: s.events, Key: shardkey.Hashed(shardkey.ByID.Field)},
			shardkey.Request{Collection: s.sequenceCounters, Key: shardkey.Hashed(shardkey.ByID.Field)})
	}
	if mongox.HasCode(err, codeIllegalOperation) { // from a router, this code does not mean ErrNoTransactions
		return &opError{op: "shard", cause: err}
	}
	return wrapErr("shard", err)
}

// checkShardKeys returns an error if a collection is sharded by the wrong key. Two shards could then store the same event
// ID, or a key's events could be delivered out of order. Call it only once the topology is known.
func (s *Store) checkShardKeys(ctx context.Context) error {
	if !s.routing().IsSharded() {
		return nil
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if err := shardkey.ByOrderingKey.Check(ctx, s.deliveries); err != nil {
		return err
	}
	return shardkey.ByID.Check(ctx, s.events, s.sequenceCounters)
}
