package outbox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// Setup creates the collections and their indexes. It is idempotent and safe to run from many processes at once. Call it
// before the first Publish or Append, because concurrent transactions conflict if they have to create a collection. If many
// deliveries already exist, Setup waits for the index builds until ctx is done. It logs an error if the server lacks updates
// with an aggregation pipeline, which retries need.
//
// Returns ErrNoTransactions, and creates nothing, on a standalone server. Returns ErrInvalid if:
//   - ctx has an open transaction;
//   - a collection's collation does not compare IDs byte by byte;
//   - an existing index conflicts with a required one; or
//   - deliveries is sharded by anything but key alone, or events or keys by anything but _id alone.
//
// Setup does not shard anything; see Shard. For details, see docs/operations.md#setup.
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
		s.logIfNoPipelineUpdates(ctx)
	}
	return wrapErr("set up", err)
}

func (s *Store) logIfNoPipelineUpdates(ctx context.Context) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	mongox.LogIfNoPipelineUpdates(ctx, s.events, s.cfg.Logger)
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
