package outbox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
)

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
	return s.applyInBatches(ctx, "discard", deliveryIDs, s.discardBatch)
}

// discardBatch marks dead letters as completed. It also removes their lease tokens. Otherwise a late Complete
// with the old token would see "completed" and report success. Dead letters block no other deliveries, so
// there is nothing to unblock.
func (s *Store) discardBatch(ctx context.Context, ids []string) (int, error) {
	reason := kv("$cond", bson.A{isStringExpr("$last_error"), kv("$concat", bson.A{"discarded: ", "$last_error"}), "discarded"})
	return s.updateDeadLetters(ctx, "discard", ids, bson.A{
		kv("$set", kv("status", statusCompleted, "finished_at", s.now(), "last_error", reason)),
		kv("$unset", "token"),
	})
}
