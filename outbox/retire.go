package outbox

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
)

// RetireHandler removes a handler that no program runs or subscribes any more. It deletes the handler's record, so that publishers stop
// addressing it. After waiting 2 s for them to notice, it deletes all the handler's deliveries, even unfinished ones, and the events that
// have no other delivery, and ends any pause. It returns the number of deliveries deleted, which is 0 for an unknown handler. After an
// error, call it again.
//
// See docs/outbox/handlers.md#retiring-a-handler.
//
// Returns ErrConflict, and changes nothing, if a bus has recorded the handler in the last 2 minutes, or a worker holds an unexpired lease
// on one of its deliveries. Returns ErrInvalid if handler is not a valid handler ID, or ctx has an open transaction.
// Returns ErrNoTransactions on a standalone server.
func (s *Store) RetireHandler(ctx context.Context, handler string) (int64, error) {
	ctx, err := s.requireNoTransaction(ctx)
	if err := cmp.Or(validateHandlerID("handler", handler), err); err != nil {
		return 0, err
	}
	deleted, err := s.retireHandler(ctx, handler)
	return deleted, wrapErr("retire handler", err)
}

func (s *Store) retireHandler(ctx context.Context, handler string) (deleted int64, err error) {
	if err := s.requireTransactionSupport(ctx); err != nil {
		return 0, err
	}
	if err := s.requireNotInUse(ctx, handler); err != nil {
		return 0, err
	}
	if err := s.deleteHandlerRecord(ctx, handler); err != nil {
		return 0, err
	}
	if !wait.For(ctx, s.retirementDelay) {
		return 0, ctx.Err()
	}
	deleted, err = s.purgeMatchingDeliveries(ctx, filterByHandler(handler), kv("_id", 1), defaultPurgeBatchSize)
	if err != nil {
		return deleted, err
	}
	return deleted, s.deletePause(ctx, handler) // last, so that nothing is delivered meanwhile
}

// filterByHandler matches all deliveries of a handler, through the index on _id.
func filterByHandler(handler string) bson.D {
	return kv("_id", kv("$gte", handler+":", "$lt", handlerPrefixUpperBound(handler)))
}

// requireNotInUse protects the backlog of a handler that is evidently in use, for example if an operator has mistaken its name.
func (s *Store) requireNotInUse(ctx context.Context, handler string) error {
	records, err := s.readHandlerRecords(ctx)
	if err != nil {
		return err
	}
	for _, r := range records {
		if r.HandlerID == handler && s.now().Sub(r.SeenAt) < 2*handlerRecordInterval {
			return fmt.Errorf("%w: a bus ran the handler %q at %s", mongostore.ErrConflict, handler, r.SeenAt.UTC().Format(time.RFC3339))
		}
	}
	leased := kv("handler", handler, "due_at", kv("$gt", s.now()), "status", statusProcessing)
	first := options.Find().SetLimit(1).SetSort(kv("handler", 1, "due_at", 1)).SetProjection(kv("_id", 1))
	docs, err := s.find(ctx, s.deliveries, leased, first)
	if err == nil && len(docs) > 0 {
		return fmt.Errorf("%w: a worker is handling the delivery %q", mongostore.ErrConflict, stringFieldValues(docs, "_id")[0])
	}
	return err
}

func (s *Store) deleteHandlerRecord(ctx context.Context, handler string) error {
	defer s.handlerRecords.forget() // even after an error, because the write may have been applied
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	_, err := s.sequenceCounters.UpdateOne(ctx, kv("_id", handlerRecordsID), kv("$pull", kv("handlers", kv("handler", handler))))
	return err
}
