package mongostore

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/document"
)

// markLongRunning records that the attempt running under l began at since, for Stuck, Inspect and Stats.
// It acks handled, the entries delivered earlier under l, so that the running entry becomes the first.
// It is idempotent, and reads only l.ExecutionID and l.Token, so it may run concurrently with the handler.
//
// The marker lasts as long as the lease. When the attempt returns, the caller must therefore end the
// lease rather than start another entry under it.
//
// Returns ErrLeaseLost, and nothing is changed, if the token does not hold the lease.
func (s *Store) markLongRunning(ctx context.Context, l *Lease, handled []document.Key, since time.Time) error {
	ctx, cancel := s.bounded(outside(ctx))
	defer cancel()
	held, began := document.HeldBy(l.ExecutionID, l.Token), document.Seconds(since)
	res, err := s.executions.UpdateOne(ctx, held, document.MarkLongRunning(handled, began, false))
	if isFull(err) {
		res, err = s.executions.UpdateOne(ctx, held, document.MarkLongRunning(handled, began, true))
	}
	if err == nil && res.MatchedCount == 0 {
		err = &LeaseLostError{IDs: []string{l.ExecutionID}}
	}
	return wrapErr("record a long-running attempt of", l.ExecutionID, err)
}
