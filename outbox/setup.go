package outbox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/indexes"
)

// Setup creates the collections and their indexes, including the "bell" collection through which processes
// notify each other. It is idempotent and safe to run from many processes at once. It leaves unrelated
// indexes alone, and accepts an index with the same keys and options under another name.
//
// Call Setup before the first Append, because transactions that create a collection concurrently conflict. If
// many deliveries already exist, Setup waits until every voting, data-bearing member has built the indexes,
// even a member that is down, or until ctx is done.
//
// Returns ErrNoTransactions, and creates nothing, on a standalone server. Returns ErrInvalid if an existing
// index has the name, or the keys and filter, of a required index but differs from it (the error names the
// collection, index and difference), if a collection's collation does not compare IDs byte by byte, or if ctx
// has an open transaction.
func (s *Store) Setup(ctx context.Context) error {
	ctx, err := rejectTransaction(ctx)
	if err == nil {
		err = s.createCollections(ctx)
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
	if err := s.requireTransactions(ctx); err != nil {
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

// checkSetup returns an error if the server is unreachable or does not support transactions. It logs a
// warning if indexes are missing, because claims or purges would scan the collection.
func (s *Store) checkSetup(ctx context.Context) error {
	ctx, cancel := s.withOpTimeout(withoutSession(ctx))
	defer cancel()
	if err := s.requireTransactions(ctx); err != nil {
		return err
	}
	if missing := indexes.MissingNames(ctx, s.deliveries, indexes.Deliveries); len(missing) > 0 {
		s.cfg.Logger.Warn("outbox: indexes are missing, so queries will be slow; call Store.Setup",
			"collection", s.deliveries.Name(), "missing", missing)
	}
	return nil
}
