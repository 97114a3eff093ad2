package outbox

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/cursor"
)

// A delivery is stuck while it was tried in vain and is not finished. stuck_at is since when. Processes of
// commit 374b649 leave the field in what they finish or requeue, so who reads it looks at the rest too.

// StuckOptions say which page to read.
type StuckOptions struct {
	// Limit is the most items of a page. 0 is 100; negative, and more than 10,000, is
	// refused.
	Limit int
	// Cursor is the Next of the page before.
	Cursor string

	bare bool // without what stands in the events alone
}

// Stuck gives the deliveries that were tried and are not finished, the longest stuck first: those that
// are kept back after a failure, those that are being tried again, and those with a long-running attempt
// (see Delivery.RunningSince). Each holds back what comes after it in its key. A page costs what it
// returns. One that is stuck throughout appears exactly once, except that a long-running first attempt
// moves to the end when it fails. What a
// process left that died appears when another one has taken it over.
// Returns ErrInvalid for a Limit that makes no sense, or a Cursor that is not from Stuck.
func (s *Store) Stuck(ctx context.Context, opts StuckOptions) (*Page, error) {
	order := []string{"stuck_at", "_id"}
	filter := kv("status", in([]string{pending, processing}), "attempts", kv("$gt", 0), order[0], orderable(order[0], ""), order[1], orderable(order[1], ""))
	// A long-running first attempt that was released, or whose lease ran out, has left stuck_at behind.
	filter = append(filter, kv("$expr", kv("$or", bson.A{kv("$not", bson.A{stuckByMarker()}), hasFailed(), isLongRunning(s.now())}))...)
	page, err := s.page(outside(ctx), listing{"StuckOptions", filter, order, cursor.Digest("stuck"), opts.Limit, opts.Cursor, opts.bare})
	return page, wrapErr("read what is stuck", err)
}

// hasFailed is an expression for a delivery with attempts: one of them has ended without success.
func hasFailed() bson.D {
	return kv("$or", bson.A{kv("$eq", bson.A{"$status", pending}), kv("$gt", bson.A{"$attempts", 1})})
}

// stuckSince is for one that has just failed: since its first failure, if there was one before.
func stuckSince(now time.Time) bson.D {
	return kv("$min", bson.A{kv("$cond", bson.A{kv("$gt", bson.A{"$attempts", 1}), "$stuck_at", nil}), now})
}

// markStuck is for what workers have left that died: it is stuck since its first lease ran out.
func markStuck(ids []string, now time.Time) []mongo.WriteModel {
	failedAt := kv("$cond", bson.A{stuckByMarker(), nil, "$stuck_at"})
	return []mongo.WriteModel{mongo.NewUpdateManyModel().SetFilter(kv("_id", in(ids), "status", processing, "due_at", kv("$lte", now))).
		SetUpdate(bson.A{kv("$set", kv("stuck_at", kv("$min", bson.A{failedAt, "$due_at"})))})}
}
