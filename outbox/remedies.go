package outbox

import (
	"context"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/texts"
)

// RetryNow ends the backoff of pending deliveries that have failed, wakes their handlers, and returns how many it
// made due. Attempt counts and last errors are kept. It ignores unknown IDs, and deliveries that are already due,
// waiting, leased or finished, or have never been attempted. After Interrupt, it can start the retry before the
// interrupted handler has returned.
//
// Returns ErrInvalid if an ID is empty, too long or not valid UTF-8, or if ctx has an open transaction.
// Returns ErrUnknownOutcome if the reply was lost; call RetryNow again with the same IDs.
func (s *Store) RetryNow(ctx context.Context, deliveryIDs ...string) (int, error) {
	return s.applyToDeliveryIDBatches(ctx, "retry now", deliveryIDs, s.retryBatchNow)
}

func (s *Store) retryBatchNow(ctx context.Context, refs []deliveryRef) (int, error) {
	now := s.now()
	backingOff := kv("status", statusPending, "attempts", kv("$gt", 0), "due_at", kv("$gt", now))
	matched, err := s.updateMatching(ctx, "retry now", backingOff, bson.A{kv("$set", kv("available_at", now, "due_at", now))}, refs)
	if matched == 0 && err == nil {
		return 0, nil
	}
	handlers := map[string]bool{}
	for _, ref := range refs {
		handler, _, _ := strings.Cut(ref.id, ":")
		handlers[handler] = true
	}
	s.claimScans.lowerScanStartToInclude(now) // even after an error, because the write may have been applied
	s.wakeHandlers(handlers, now)
	return matched, err
}

// Interrupt revokes the unexpired leases of deliveries, and returns how many it revoked. It is the remedy for a
// hung handler. IDs of other deliveries, and unknown IDs, are ignored.
//
// The lease holder's Extend, Complete, Retry, Release and Bury return ErrLeaseLost, and a Bus cancels the handler's ctx at
// its next renewal. The attempt counts as failed. The delivery is retried when the lease would have expired, so a handler
// that respects its ctx does not overlap with the retry. See docs/outbox/handlers.md#slow-handlers.
//
// Returns ErrInvalid if an ID is empty, too long or not valid UTF-8, or if ctx has an open transaction.
// Returns ErrUnknownOutcome if the reply was lost; call Interrupt again with the same IDs, which does not count
// the leases that were already revoked.
func (s *Store) Interrupt(ctx context.Context, deliveryIDs ...string) (int, error) {
	return s.applyToDeliveryIDBatches(ctx, "interrupt", deliveryIDs, s.interruptBatch)
}

// interruptBatch makes leased deliveries pending. It stores the same fields as a bus does after a failed attempt. Without
// them, the next claim would count the interrupted attempt as a crash.
//
// It also removes the lease token. Otherwise the lease holder's Retry or Release would find its own token on a pending
// delivery, and report success instead of ErrLeaseLost.
func (s *Store) interruptBatch(ctx context.Context, refs []deliveryRef) (int, error) {
	now := s.now()
	// On a first attempt, ignore the stored failure history, because it may be left over from before a requeue.
	ifRetried := func(field string) bson.D { return kv("$cond", bson.A{kv("$gt", bson.A{"$attempts", 1}), field, nil}) }
	return s.updateMatching(ctx, "interrupt", kv("status", statusProcessing, "due_at", kv("$gt", now)), bson.A{
		kv("$set", kv(
			"status", statusPending, "available_at", "$due_at", "last_error", texts.Interrupted, "stuck_at", stuckAtExpr(now),
			"runs", kv("$max", bson.A{ifRetried("$runs"), int64(1)}), "deaths", int64(0),
			"failing_since", kv("$ifNull", bson.A{ifRetried("$failing_since"), now}),
		)),
		kv("$unset", "token"),
	}, refs)
}
