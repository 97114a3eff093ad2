package outbox

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// Requeue schedules dead letters for delivery again, with their attempt counts reset, and returns how many it
// requeued. IDs that do not exist or are not dead letters are ignored. A requeued delivery is ordered by its
// original sequence number among the unfinished deliveries of its key, but does not start while a later one
// is running. The order of the IDs does not matter, but pass a key's dead letters in one call: Requeue moves only the
// given ones, which overtake any that stay dead.
//
// Returns ErrInvalid if an ID is empty, too long or not valid UTF-8, or if ctx has an open transaction.
// Returns ErrUnknownOutcome if the reply was lost; call Requeue again with the same IDs, which does not count
// the deliveries that were already requeued.
func (s *Store) Requeue(ctx context.Context, deliveryIDs ...string) (int, error) {
	var found []storedDelivery
	total, err := s.applyToDeliveryIDBatches(ctx, "requeue", deliveryIDs, func(ctx context.Context, refs []deliveryRef) (int, error) {
		docs, err := s.findByRefs(ctx, s.deliveries, refs, kv("handler", 1, "key", 1, "sequence", 1))
		found = append(found, mapSlice(docs, decodeDelivery)...)
		return 0, err
	})
	if err != nil {
		return 0, err
	}
	// Requeue the deliveries in sequence order. A bus may claim a delivery as soon as it is requeued, so in any other order a
	// later event could be delivered before an earlier one with the same key.
	slices.SortStableFunc(found, func(a, b storedDelivery) int { return cmp.Compare(a.sequence, b.sequence) })
	for batch := range slices.Chunk(found, requeueBatchSize) {
		n, err := s.requeueBatch(withoutSession(ctx), batch)
		total += n
		if err != nil {
			return total, wrapErr("requeue", err)
		}
	}
	return total, nil
}

// requeueBatchSize is small because a whole batch must finish within the timeout of one command. Behind a router, a batch
// whose deliveries share a key takes one command per delivery.
const requeueBatchSize = 100

// applyToDeliveryIDBatches validates all IDs, calls do for each batch that fits in a command, and sums the results.
func (s *Store) applyToDeliveryIDBatches(ctx context.Context, op string, deliveryIDs []string, do func(context.Context, []deliveryRef) (int, error)) (int, error) {
	for i, id := range deliveryIDs {
		if err := validateDeliveryID(fmt.Sprintf("deliveryIDs[%d]", i), id); err != nil {
			return 0, err
		}
	}
	ctx, err := s.requireNoTransaction(ctx)
	if err != nil || len(deliveryIDs) == 0 {
		return 0, err
	}
	total := 0
	for chunk := range slices.Chunk(deliveryIDs, maxDeliveriesPerCommand) {
		refs, err := s.locateByID(ctx, chunk, nil)
		if err != nil {
			return total, wrapErr(op, err)
		}
		n, err := do(ctx, refs)
		total += n
		if err != nil {
			return total, wrapErr(op, err)
		}
	}
	return total, nil
}

// requeueBatch makes the given dead letters deliverable again. A dead letter with a key rejoins the queue of
// its handler and key, so that it runs in order. One without a key is due at once.
func (s *Store) requeueBatch(ctx context.Context, batch []storedDelivery) (int, error) {
	now := s.now()
	// Treat a delivery with a damaged handler or key as unordered, because no claim would find its queue.
	keyed := kv("$and", bson.A{fieldIsStringExpr("$handler"), fieldIsStringExpr("$key"), kv("$gt", bson.A{"$key", ""})})
	either := func(ifKeyed, otherwise any) bson.D { return kv("$cond", bson.A{keyed, ifKeyed, otherwise}) }
	const remove = "$$REMOVE"
	pipeline := bson.A{
		kv("$set", kv(
			"status", either(statusWaitingForPredecessor, statusPending),
			"available_at", now,
			"attempts", int64(0),
			"requeues", kv("$add", bson.A{kv("$cond", bson.A{kv("$isNumber", "$requeues"), "$requeues", 0}), 1}),
			"due_at", either(remove, now),
			"waiting_lane", either(kv("$concat", bson.A{"$handler", ":", "$key"}), remove),
			"suspect_since", either(now, remove),
		)),
		kv("$unset", bson.A{"finished_at", "token", "runs", "deaths", "postponed", "failing_since", "paused_before_ms", "stuck_at"}),
	}
	// Step n requeues the n-th delivery of each queue. A single statement would update its documents in any order, and a bus
	// could claim a later delivery while an earlier one is still dead.
	steps := make([][]deliveryRef, len(batch))
	countByQueue := map[string]int{}
	handlers := map[string]bool{}
	for _, d := range batch {
		handlers[d.handlerID] = true
		keyQueue := keyQueueName(d.handlerID, d.orderingKey)
		steps[countByQueue[keyQueue]] = append(steps[countByQueue[keyQueue]], d.ref)
		if keyQueue != "" {
			countByQueue[keyQueue]++
		}
	}
	matched, err := s.updateMatching(ctx, "requeue", kv("status", statusDead), pipeline, steps...)
	if err != nil {
		return 0, err
	}
	err = s.unblockStalledKeyQueues(ctx, mapKeys(countByQueue))
	s.wakeHandlers(handlers, now)
	return matched, err
}

// updateMatching applies an update pipeline to the deliveries that match conditions, step by step, and returns their number.
func (s *Store) updateMatching(ctx context.Context, op string, conditions bson.D, pipeline bson.A, steps ...[]deliveryRef) (int, error) {
	updates := mapSlice(steps, func(refs []deliveryRef) []mongo.WriteModel { return s.updateEach(refs, conditions, pipeline) })
	matched, err := s.updateDeliveriesInSteps(ctx, updates...)
	if isOutcomeUnknown(err) {
		return 0, unknownOutcomeError(op, err, ctx.Err())
	}
	return int(matched), err
}

func fieldIsStringExpr(field string) bson.D { return kv("$eq", bson.A{kv("$type", field), "string"}) }

// Discard permanently drops dead letters and returns how many it dropped. IDs that do not exist or are not
// dead letters are ignored. If Discard and Requeue race for a dead letter, exactly one succeeds.
//
// A discarded delivery is marked completed without running its handler, and its LastError begins with
// "discarded". Stats and List count it as completed. It is kept, with its event, until completed deliveries
// are purged, so that publishing the event again does not recreate it.
//
// Returns ErrInvalid if an ID is empty, too long or not valid UTF-8, or if ctx has an open transaction.
// Returns ErrUnknownOutcome if the reply was lost; call Discard again with the same IDs, which does not count
// the deliveries that were already discarded.
func (s *Store) Discard(ctx context.Context, deliveryIDs ...string) (int, error) {
	return s.applyToDeliveryIDBatches(ctx, "discard", deliveryIDs, s.discardBatch)
}

// discardBatch marks dead letters as completed. It also removes their lease tokens. Otherwise a former lease
// holder that calls Complete would find its token on a completed delivery, and wrongly report success.
func (s *Store) discardBatch(ctx context.Context, refs []deliveryRef) (int, error) {
	reason := kv("$cond", bson.A{fieldIsStringExpr("$last_error"), kv("$concat", bson.A{"discarded: ", "$last_error"}), "discarded"})
	return s.updateMatching(ctx, "discard", kv("status", statusDead), bson.A{
		kv("$set", kv("status", statusCompleted, "finished_at", s.now(), "last_error", reason)),
		kv("$unset", "token"),
	}, refs)
}
