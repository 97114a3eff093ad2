package outbox

import (
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/indexes"
)

func init() { indexes.Deliveries = allIndexes }

// deliveryIndexes are the indexes of the deliveries. Each leaves out the deliveries that lack
// the field Only. So the first does not grow with what waits or is finished, and a claim costs
// the same however much that is.
var deliveryIndexes = []indexes.Spec{
	{Name: "claim", Keys: indexes.Ascending("handler", "due_at", "_id"), Only: "due_at"},             // what is due, for Claim and the bus
	{Name: "active", Keys: indexes.Ascending("active_lane"), Only: "active_lane"},                    // what can be claimed, or is leased, in a lane
	{Name: "waiting", Keys: indexes.Ascending("waiting_lane", "sequence"), Only: "waiting_lane"},     // what comes next in a lane
	{Name: "stuck", Keys: indexes.Ascending("stuck_at", "_id"), Only: "stuck_at"},                    // what was tried in vain, for Stuck
	{Name: "suspect", Keys: indexes.Ascending("suspect_since", "_id"), Only: "suspect_since"},        // for repairs
	{Name: "finished", Keys: indexes.Ascending("status", "finished_at", "_id"), Only: "finished_at"}, // for Purge, List and Stats
	{Name: "by_key", Keys: indexes.Ascending("key", "sequence", "_id"), Only: "key"},                 // for Append, Purge and List
}

// allIndexes adds the index for the scheduled purge. The monitor refuses to work without one of
// deliveryIndexes, and must not do so on a database that an earlier release has set up.
var allIndexes = append(slices.Clip(deliveryIndexes),
	indexes.Spec{Name: "retention", Keys: indexes.Ascending("handler", "status", "finished_at", "_id"), Only: "finished_at"})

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
		err = indexes.Create(ctx, s.bounded, s.deliveries, allIndexes)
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
	if missing := indexes.MissingNames(ctx, s.deliveries, allIndexes); len(missing) > 0 {
		s.cfg.Logger.Warn("outbox: Store.Setup was not called, and queries are slow without their indexes",
			"collection", s.deliveries.Name(), "missing", missing)
	}
	return nil
}
