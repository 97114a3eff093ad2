package outbox

import (
	"context"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/shardkey"
)

// Shard does what Setup does, and shards the collections: events and keys by {_id: "hashed"}, and deliveries
// by {key: "hashed"}. So the deliveries of one Message.Key are on one shard, and so are all deliveries without a
// key. The collections may hold data and be in use. Shard is idempotent and safe to call from many processes at
// once. After an interruption, call it again to continue.
//
// An empty collection is spread over all shards at once. Existing documents stay on their shard until the
// cluster's balancer moves them. Only a deadline of ctx or the client's Timeout limits the index builds. Shard
// needs more privileges than Setup; see docs/reference.md#privileges.
//
// While a shard is down, Requeue, Discard, RetryNow and Interrupt fail, because they search all shards. So does Bury without a token. A
// call that has only a delivery's ID and token works after one poll, if the delivery's shard is healthy. If a claim meets 100 deliveries
// whose events are unavailable, it postpones them by 5 s.
//
// A transaction whose coordinating shard is down blocks its keys until that shard returns. It may also block the first stored delivery of
// the next key in sort order. A bus tries a blocked delivery every 5 s, which delays the handler's other keys by about 500 ms.
//
// While you publish steadily, MongoDB may fail to move a chunk of an outbox collection, with the error LockTimeout. If that persists, raise
// the server parameter migrationLockAcquisitionMaxWaitMS on the shards.
//
// An event, its key's counter and its deliveries are separate documents, so one event can depend on three shards. If the shard that holds
// the event is down, its deliveries wait without using up an attempt.
//
// Returns ErrInvalid, and changes nothing, if ctx has an open transaction, the server is not a router (mongos),
// a collection is already sharded by another key, or it has a unique index that does not start with the field
// of its shard key. Also returns the errors of Setup.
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

// checkShardKeys rejects shard keys that break deduplication or ordering. Call it only once the topology is known.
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
