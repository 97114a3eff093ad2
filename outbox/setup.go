package outbox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/indexes"
)

// Setup makes the collections and their indexes, and the collection bell, by which processes wake
// each other. It is idempotent, safe from many processes at
// once, and leaves indexes of others alone. An index with the same keys and options under
// another name serves as well. Call it before the first Append, because transactions that make
// a collection at the same time conflict. Where there are many deliveries already, it takes as
// long as their indexes do on every member that votes and holds data, also on one that is down,
// unless ctx ends.
// Returns ErrNoTransactions, and creates nothing, on a standalone server. Returns ErrInvalid,
// naming collection, index and difference, if an index has the name of one that is needed, or its
// keys and filter, and is another, if a collection has a collation that does not compare ids byte by
// byte, or if ctx has an open transaction.
func (s *Store) Setup(ctx context.Context) error {
	ctx, err := refuseTransaction(ctx)
	if err == nil {
		err = s.createCollections(ctx)
	}
	if err == nil {
		err = indexes.Create(ctx, s.bounded, s.deliveries, indexes.Deliveries)
	}
	if err == nil {
		s.makeBell(ctx)
	}
	return wrapErr("set up", err)
}

func (s *Store) createCollections(ctx context.Context) error {
	if err := s.requireTransactions(ctx); err != nil {
		return err
	}
	for _, coll := range []*mongo.Collection{s.events, s.deliveries, s.keys} {
		ctx, cancel := s.bounded(ctx)
		err := indexes.CreateCollection(ctx, coll)
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}

// sayWhatIsMissing returns an error if the server has no transactions, or does not answer. It
// warns in the log if indexes are missing, because claims or purges would scan the collection.
func (s *Store) sayWhatIsMissing(ctx context.Context) error {
	ctx, cancel := s.bounded(outside(ctx))
	defer cancel()
	if err := s.requireTransactions(ctx); err != nil {
		return err
	}
	if missing := indexes.MissingNames(ctx, s.deliveries, indexes.Deliveries); len(missing) > 0 {
		s.cfg.Logger.Warn("outbox: Store.Setup was not called, and queries are slow without their indexes",
			"collection", s.deliveries.Name(), "missing", missing)
	}
	return nil
}
