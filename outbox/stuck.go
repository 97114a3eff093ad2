package outbox

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

// An unfinished delivery is stuck if an attempt has failed or its handler has been running too long. The
// field stuck_at holds when it became stuck. Older deliveries can still have stuck_at after they were finished or
// requeued, so queries must check status and attempts too.

// StuckOptions paginates Store.Stuck.
type StuckOptions struct {
	// Limit is the maximum number of items per page, from 1 to 10,000. Zero means 100.
	Limit int
	// Cursor is Page.Next of the previous page, or empty for the first page.
	Cursor string

	omitEventPayloads bool // do not load event payloads and headers
}

// Stuck returns one page of unfinished deliveries that have failed before or whose handler is taking too long
// (see Delivery.RunningSince), longest stuck first. Each blocks the later deliveries of its key. A delivery
// held by a crashed process appears once another process takes it over. Of a paused handler, only the slow calls appear.
//
// The cost of a page is proportional to its size, plus the failed deliveries of paused handlers. A delivery that stays stuck throughout
// the listing appears exactly once, except that a long-running first attempt moves to the end when it fails. Returns ErrInvalid
// if Limit is out of range or Cursor did not come from Stuck.
func (s *Store) Stuck(ctx context.Context, opts StuckOptions) (*Page, error) {
	order := []string{"stuck_at", "_id"}
	filter := kv("status", inOperatorCondition([]string{statusPending, statusProcessing}), "attempts", kv("$gt", 0), order[0], validSortValueCondition(order[0], ""), order[1], validSortValueCondition(order[1], ""))
	// If a slow handler call has set stuck_at, the field remains after that call's lease has ended. List such a delivery only
	// if the call is still running, or if an attempt has also failed.
	filter = append(filter, kv("$expr", kv("$or", bson.A{kv("$not", bson.A{isStuckDueToSlowHandlerExpr()}), hasFailedAttemptExpr(), isLongRunningExpr(s.now())}))...)
	pauses, err := s.readPauses(ctx, s.sequenceCounters)
	if err != nil {
		return nil, wrapErr("list stuck deliveries", err)
	}
	if paused := pauses.pausedHandlers(); len(paused) > 0 {
		isPaused := kv("$in", bson.A{"$handler", kv("$literal", paused)})
		filter = append(filter, kv("$and", bson.A{kv("$expr", kv("$cond", bson.A{isPaused, isLongRunningExpr(s.now()), true}))})...)
	}
	page, err := s.readPage(withoutSession(ctx), pageQuery{"StuckOptions", filter, order, cursor.Digest("stuck"), opts.Limit, opts.Cursor, opts.omitEventPayloads})
	return page, wrapErr("list stuck deliveries", err)
}

// hasFailedAttemptExpr returns an expression that is true if an attempt of the delivery has failed. It
// assumes that a pending delivery awaits a retry, so the query must exclude deliveries with no attempts.
func hasFailedAttemptExpr() bson.D {
	return kv("$or", bson.A{kv("$eq", bson.A{"$status", statusPending}), kv("$gt", bson.A{"$attempts", 1})})
}

// stuckAtExpr returns the value to store in stuck_at when an attempt fails or runs too long. The value is the
// given time, unless an earlier attempt has already stored an earlier time.
func stuckAtExpr(now time.Time) bson.D {
	return kv("$min", bson.A{kv("$cond", bson.A{kv("$gt", bson.A{"$attempts", 1}), "$stuck_at", nil}), now})
}

// buildUpdatesToMarkStuck returns updates that mark deliveries with expired leases as stuck. They set stuck_at to the time
// when the lease expired, but keep the time of any earlier failure.
func (s *Store) buildUpdatesToMarkStuck(refs []deliveryRef, now time.Time) []mongo.WriteModel {
	failedAt := kv("$cond", bson.A{isStuckDueToSlowHandlerExpr(), nil, "$stuck_at"})
	return s.updateEach(refs, kv("status", statusProcessing, "due_at", kv("$lte", now)),
		bson.A{kv("$set", kv("stuck_at", kv("$min", bson.A{failedAt, "$due_at"})))})
}

// If a handler call runs longer than StuckAfter, the bus stores its start time in running_since and its lease
// token in running_token. Later claims leave both fields in place, so readers must ignore them unless
// running_token is the token of the current, unexpired lease.

// markLongRunning records the start time of a handler call that has exceeded StuckAfter, for Stuck and Stats.
// It is idempotent, and reads only fields of d that never change, so it may run concurrently with the handler. Returns
// ErrLeaseLost, and changes nothing, if the token does not hold the lease.
func (s *Store) markLongRunning(ctx context.Context, d *Delivery, since time.Time) error {
	set := kv("running_since", since, "running_token", "$token", "stuck_at", stuckAtExpr(since))
	return wrapErr("record long-running attempt", s.updateLeasedDelivery(withoutSession(ctx), d, bson.A{kv("$set", set)}))
}

func isLongRunningExpr(now time.Time) bson.D {
	return kv("$and", bson.A{
		kv("$eq", bson.A{"$status", statusProcessing}), kv("$gt", bson.A{"$due_at", now}),
		kv("$eq", bson.A{"$running_token", "$token"}), kv("$eq", bson.A{kv("$type", "$running_since"), "date"}),
	})
}

// longRunningAttemptStart returns when the delivery's long-running attempt began, or zero if it has none.
func longRunningAttemptStart(doc bson.Raw, now time.Time) time.Time {
	leased := rawbson.String(doc.Lookup("status")) == statusProcessing && asTime(doc.Lookup("due_at")).After(now)
	if !leased || !doc.Lookup("running_token").Equal(doc.Lookup("token")) {
		return time.Time{}
	}
	return asTime(doc.Lookup("running_since"))
}

// isStuckDueToSlowHandlerExpr returns an expression that is true if the delivery's stuck_at field was set by a
// slow handler call rather than by a failure.
func isStuckDueToSlowHandlerExpr() bson.D { return kv("$eq", bson.A{"$stuck_at", "$running_since"}) }
