package outbox

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// When a handler call runs longer than StuckAfter, the bus stores its start time in the delivery's
// running_since field and its lease token in running_token. A later claim does not clear these fields. They
// are valid only while running_token matches the current, unexpired lease.

// markLongRunning records the start time of a handler call that has exceeded StuckAfter, for Stuck and Stats.
// It is idempotent, and reads only d.ID and d.Token, so it may run concurrently with the handler. Returns
// ErrLeaseLost, and changes nothing, if the token does not hold the lease.
func (s *Store) markLongRunning(ctx context.Context, d *Delivery, since time.Time) error {
	set := kv("running_since", since, "running_token", "$token", "stuck_at", stuckAtExpr(since))
	matched, err := s.updateDeliveries(withoutSession(ctx),
		mongo.NewUpdateOneModel().SetFilter(leasedWithTokenFilter([]string{d.ID}, d.Token)).SetUpdate(bson.A{kv("$set", set)}))
	if err == nil && matched == 0 {
		err = leaseLostError(d.ID)
	}
	return wrapErr("record long-running attempt", err)
}

// isLongRunningExpr returns an expression that matches a long-running attempt with an unexpired lease.
func isLongRunningExpr(now time.Time) bson.D {
	return kv("$and", bson.A{
		kv("$eq", bson.A{"$status", statusProcessing}), kv("$gt", bson.A{"$due_at", now}),
		kv("$eq", bson.A{"$running_token", "$token"}), kv("$eq", bson.A{kv("$type", "$running_since"), "date"}),
	})
}

// longRunningAttemptStart returns when the delivery's long-running attempt began, or zero if it has none.
func longRunningAttemptStart(doc bson.Raw, now time.Time) time.Time {
	leased := asString(doc.Lookup("status")) == statusProcessing && asTime(doc.Lookup("due_at")).After(now)
	if !leased || !doc.Lookup("running_token").Equal(doc.Lookup("token")) {
		return time.Time{}
	}
	return asTime(doc.Lookup("running_since"))
}

// isStuckDueToSlowHandlerExpr returns an expression that is true if the delivery's stuck_at field was set by a
// slow handler call rather than by a failure.
func isStuckDueToSlowHandlerExpr() bson.D { return kv("$eq", bson.A{"$stuck_at", "$running_since"}) }
