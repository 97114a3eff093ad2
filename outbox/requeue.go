package outbox

import (
	"context"
	"fmt"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// Requeue lets dead letters be delivered again, with their attempts counted anew, and tells how
// many. An id that names no delivery, or one that is not dead, does not count. Each takes its
// place among those of its key that were not delivered yet. It cannot start while a later one
// of its key is running.
// Returns ErrInvalid if an id is empty, too long or not UTF-8, or ctx has an open transaction.
// Returns ErrUnknownOutcome if the reply was lost: requeue the same ids again. What was requeued
// by then does not count.
func (s *Store) Requeue(ctx context.Context, deliveryIDs ...string) (int, error) {
	return s.inBatches(ctx, "requeue", deliveryIDs, s.requeue)
}

// inBatches validates all ids, then calls do with as many as fit into a command, and sums its results.
func (s *Store) inBatches(ctx context.Context, op string, deliveryIDs []string, do func(context.Context, []string) (int, error)) (int, error) {
	for i, id := range deliveryIDs {
		if err := validDelivery(fmt.Sprintf("deliveryIDs[%d]", i), id); err != nil {
			return 0, err
		}
	}
	ctx, err := s.alone(ctx)
	if err != nil || len(deliveryIDs) == 0 {
		return 0, err
	}
	total := 0
	for some := range slices.Chunk(deliveryIDs, commandMost) {
		n, err := do(ctx, some)
		if total += n; err != nil {
			return total, wrapErr(op, err)
		}
	}
	return total, nil
}

// requeue lets the dead ones of ids wait in their lanes, and promotes them where it is their
// turn. Those without a key are pending at once.
func (s *Store) requeue(ctx context.Context, ids []string) (int, error) {
	now := s.now()
	keyed := kv("$and", bson.A{isText("$handler"), isText("$key"), kv("$gt", bson.A{"$key", ""})}) // a damaged one would wait in a lane that nobody looks at
	either := func(ifKeyed, otherwise any) bson.D { return kv("$cond", bson.A{keyed, ifKeyed, otherwise}) }
	const remove = "$$REMOVE"
	matched, err := s.updateDead(ctx, "requeue", ids, bson.A{
		kv("$set", kv(
			"status", either(waiting, pending),
			"available_at", now,
			"attempts", int64(0),
			"requeues", kv("$add", bson.A{kv("$cond", bson.A{kv("$isNumber", "$requeues"), "$requeues", 0}), 1}),
			"due_at", either(remove, now),
			"waiting_lane", either(kv("$concat", bson.A{"$handler", ":", "$key"}), remove),
			"suspect_since", either(now, remove),
		)),
		kv("$unset", bson.A{"finished_at", "token", "runs", "deaths", "failing_since", "stuck_at"}),
	})
	if err != nil {
		return 0, err
	}
	docs, err := s.find(ctx, s.deliveries, kv("_id", in(ids)))
	lanes, handlers := map[string]bool{}, map[string]bool{}
	for _, d := range mapped(docs, readStored) {
		handlers[d.handler] = true
		if lane := laneOf(d.handler, d.key); lane != "" {
			lanes[lane] = true
		}
	}
	if err == nil {
		err = s.promoteHeads(ctx, keysOf(lanes))
	}
	s.call(handlers, now)
	return matched, err
}

// updateDead applies a pipeline to those of ids that are dead, and returns how many.
func (s *Store) updateDead(ctx context.Context, op string, ids []string, pipeline bson.A) (int, error) {
	matched, err := s.write(ctx, mongo.NewUpdateManyModel().SetFilter(kv("_id", in(ids), "status", dead)).SetUpdate(pipeline))
	if isOpen(err) {
		return 0, unknownOutcome(op, err, ctx.Err())
	}
	return int(matched), err
}

// isText is an expression that is true if the field holds a string.
func isText(field string) bson.D { return kv("$eq", bson.A{kv("$type", field), "string"}) }
