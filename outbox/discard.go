package outbox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Discard gives up dead letters for good, and returns how many. An id that names no delivery, or
// one that is not dead, does not count and is no error. Of a concurrent Discard and Requeue of one
// dead letter, exactly one succeeds.
//
// A discarded delivery is completed without running its handler, and its LastError begins with
// "discarded". Stats and List count it as completed. It stays, with its event, until completed
// deliveries are purged, so that publishing the event again does not bring it back.
//
// Returns ErrInvalid if an id is empty, too long or not UTF-8, or ctx has an open transaction.
// Returns ErrUnknownOutcome if the reply was lost: discard the same ids again. What was discarded
// by then does not count.
func (s *Store) Discard(ctx context.Context, deliveryIDs ...string) (int, error) {
	return s.inBatches(ctx, "discard", deliveryIDs, s.discard)
}

// discard removes the token, or a late Complete by its holder would take the status for its own
// write. It promotes nothing, because a dead letter holds back nothing.
func (s *Store) discard(ctx context.Context, ids []string) (int, error) {
	reason := kv("$cond", bson.A{isText("$last_error"), kv("$concat", bson.A{"discarded: ", "$last_error"}), "discarded"})
	return s.updateDead(ctx, "discard", ids, bson.A{
		kv("$set", kv("status", completed, "finished_at", s.now(), "last_error", reason)),
		kv("$unset", "token"),
	})
}
