package outbox

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// A long-running attempt is stored as running_since, with the token of its lease in running_token.
// Claims do not clear these fields, so they count only while that lease lasts.

// markLongRunning records that the attempt running under d's lease began at since, for Stuck and Stats.
// It is idempotent, and reads only d.ID and d.Token, so it may run concurrently with the handler.
// Returns ErrLeaseLost, and nothing is changed, if the token does not hold the lease.
func (s *Store) markLongRunning(ctx context.Context, d *Delivery, since time.Time) error {
	set := kv("running_since", since, "running_token", "$token", "stuck_at", stuckSince(since))
	matched, err := s.write(outside(ctx),
		mongo.NewUpdateOneModel().SetFilter(heldBy([]string{d.ID}, d.Token)).SetUpdate(bson.A{kv("$set", set)}))
	if err == nil && matched == 0 {
		err = leaseLost(d.ID)
	}
	return wrapErr("record a long-running attempt", err)
}

// isLongRunning is an expression: the delivery has a long-running attempt under a lease that lasts beyond now.
func isLongRunning(now time.Time) bson.D {
	return kv("$and", bson.A{
		kv("$eq", bson.A{"$status", processing}), kv("$gt", bson.A{"$due_at", now}),
		kv("$eq", bson.A{"$running_token", "$token"}), kv("$eq", bson.A{kv("$type", "$running_since"), "date"}),
	})
}

// runningSince is the start of the attempt in a document for which isLongRunning holds; otherwise zero.
func runningSince(doc bson.Raw, now time.Time) time.Time {
	leased := text(doc.Lookup("status")) == processing && date(doc.Lookup("due_at")).After(now)
	if !leased || !doc.Lookup("running_token").Equal(doc.Lookup("token")) {
		return time.Time{}
	}
	return date(doc.Lookup("running_since"))
}

// stuckByMarker is an expression: stuck_at was set by a long-running attempt, not by a failure.
func stuckByMarker() bson.D { return kv("$eq", bson.A{"$stuck_at", "$running_since"}) }
