package outbox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/storage/indexes"
)

// Setup creates the collections and their indexes, including the "bell" collection through which processes
// notify each other. It is idempotent and safe to run from many processes at once. It leaves unrelated
// indexes alone, and accepts an index with the same keys and options under another name.
//
// Call Setup before the first Append, because concurrent transactions conflict if they have to create a
// collection. If many deliveries already exist, Setup waits until ctx is done or every voting, data-bearing
// replica set member has built the indexes. It waits even for a member that is down.
//
// Returns ErrNoTransactions, and creates nothing, on a standalone server. Returns ErrInvalid if ctx has an
// open transaction, if a collection's collation does not compare IDs byte by byte, or if an existing index
// conflicts with a required one. Indexes conflict if they share a name, or keys and filter, but differ
// otherwise. The error names the collection, the index and the difference.
//
// Also returns ErrInvalid if deliveries is sharded by anything but key alone, or events or keys by anything but
// _id alone. This is checked only if the user may read config.collections. Setup does not shard anything; see
// Shard.
func (s *Store) Setup(ctx context.Context) error {
	ctx, err := rejectTransaction(ctx)
	if err == nil {
		err = s.createCollections(ctx)
	}
	if err == nil {
		err = s.checkShardKeys(ctx)
	}
	if err == nil {
		err = indexes.Create(ctx, s.withOpTimeout, s.deliveries, indexes.Deliveries)
	}
	if err == nil {
		s.setUpNotifier(ctx)
	}
	return wrapErr("set up", err)
}

func (s *Store) createCollections(ctx context.Context) error {
	if err := s.requireTransactionSupport(ctx); err != nil {
		return err
	}
	for _, coll := range []*mongo.Collection{s.events, s.deliveries, s.sequenceCounters} {
		ctx, cancel := s.withOpTimeout(ctx)
		err := indexes.CreateCollection(ctx, coll)
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}

// warnOfMissingIndexes logs a warning if indexes are missing, because claims or purges would scan the collection.
func (s *Store) warnOfMissingIndexes(ctx context.Context) {
	ctx, cancel := s.withOpTimeout(withoutSession(ctx))
	defer cancel()
	if missing := indexes.MissingNames(ctx, s.deliveries, indexes.Deliveries); len(missing) > 0 {
		s.cfg.Logger.Warn("outbox: indexes are missing, so queries will be slow; call Store.Setup",
			"collection", s.deliveries.Name(), "missing", missing)
	}
}
