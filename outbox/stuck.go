package outbox

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/cursor"
)

// A delivery is stuck if it is unfinished and an attempt has failed or is long-running; stuck_at holds the
// start time. Earlier releases keep stuck_at on finish and requeue, so also check status and attempts.

// StuckOptions paginates Store.Stuck.
type StuckOptions struct {
	// Limit is the maximum number of items per page, from 1 to 10,000. Zero means 100.
	Limit int
	// Cursor is Page.Next of the previous page, or empty for the first page.
	Cursor string

	omitEvents bool // do not load event payloads and headers
}

// Stuck returns one page of unfinished deliveries that are backing off after a failure, are being retried, or
// have a long-running attempt (see Delivery.RunningSince), longest stuck first. Each blocks the later
// deliveries of its key. A delivery held by a crashed process appears once another process takes it over.
//
// The cost of a page is proportional to its size. A delivery that stays stuck throughout the listing appears
// exactly once, except that a long-running first attempt moves to the end when it fails. Returns ErrInvalid
// if Limit is out of range or Cursor did not come from Stuck.
func (s *Store) Stuck(ctx context.Context, opts StuckOptions) (*Page, error) {
	order := []string{"stuck_at", "_id"}
	filter := kv("status", inCondition([]string{statusPending, statusProcessing}), "attempts", kv("$gt", 0), order[0], sortableValueCondition(order[0], ""), order[1], sortableValueCondition(order[1], ""))
	// Ignore a stale stuck_at left by a long-running first attempt that was released or whose lease expired.
	filter = append(filter, kv("$expr", kv("$or", bson.A{kv("$not", bson.A{isStuckAtFromLongRunExpr()}), hasFailedAttemptExpr(), isLongRunningExpr(s.now())}))...)
	page, err := s.readPage(withoutSession(ctx), pageQuery{"StuckOptions", filter, order, cursor.Digest("stuck"), opts.Limit, opts.Cursor, opts.omitEvents})
	return page, wrapErr("list stuck deliveries", err)
}

// hasFailedAttemptExpr returns an expression that is true if an already attempted delivery has failed before.
func hasFailedAttemptExpr() bson.D {
	return kv("$or", bson.A{kv("$eq", bson.A{"$status", statusPending}), kv("$gt", bson.A{"$attempts", 1})})
}

// stuckAtExpr returns an expression for a failed delivery's stuck_at: its first failure's time, or now.
func stuckAtExpr(now time.Time) bson.D {
	return kv("$min", bson.A{kv("$cond", bson.A{kv("$gt", bson.A{"$attempts", 1}), "$stuck_at", nil}), now})
}

// markStuckUpdates returns the update that sets stuck_at on deliveries with expired leases, to the expiry
// time unless an earlier failure has set it.
func markStuckUpdates(ids []string, now time.Time) []mongo.WriteModel {
	failedAt := kv("$cond", bson.A{isStuckAtFromLongRunExpr(), nil, "$stuck_at"})
	return []mongo.WriteModel{mongo.NewUpdateManyModel().SetFilter(kv("_id", inCondition(ids), "status", statusProcessing, "due_at", kv("$lte", now))).
		SetUpdate(bson.A{kv("$set", kv("stuck_at", kv("$min", bson.A{failedAt, "$due_at"})))})}
}
