package outbox

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// A long-running attempt is stored as running_since, with its lease token in running_token. Claims do not
// clear these fields, so they are valid only while that lease lasts.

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
	return wrapErr("record long-running attempt", err)
}

// isLongRunningExpr returns an aggregation expression that matches a long-running attempt with an unexpired
// lease.
func isLongRunning(now time.Time) bson.D {
	return kv("$and", bson.A{
		kv("$eq", bson.A{"$status", processing}), kv("$gt", bson.A{"$due_at", now}),
		kv("$eq", bson.A{"$running_token", "$token"}), kv("$eq", bson.A{kv("$type", "$running_since"), "date"}),
	})
}

// runningSince returns when the delivery's long-running attempt began, or zero if it has none.
func runningSince(doc bson.Raw, now time.Time) time.Time {
	leased := text(doc.Lookup("status")) == processing && date(doc.Lookup("due_at")).After(now)
	if !leased || !doc.Lookup("running_token").Equal(doc.Lookup("token")) {
		return time.Time{}
	}
	return date(doc.Lookup("running_since"))
}

// stuckByLongRunExpr returns an aggregation expression that is true if a long-running attempt, not a failure,
// set stuck_at.
func stuckByMarker() bson.D { return kv("$eq", bson.A{"$stuck_at", "$running_since"}) }
