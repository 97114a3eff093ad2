// Package sequence allocates increasing sequence numbers from two counters on the server, one for events
// and one for spawns. Concurrent callers share one increment.
package sequence

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Counts holds one value for each of the two counters.
type Counts [2]int64

// Source stores the counters.
type Source interface {
	// Increment adds n to a counter and returns the new value. The n numbers are all greater than above.
	// A non-zero reservation ID is stored in the counter.
	Increment(ctx context.Context, counter int, n, above int64, reservation bson.ObjectID) (last int64, err error)
	// Read returns the counters whose entry in wanted is positive, or nil if the server may return stale data.
	Read(ctx context.Context, wanted Counts) (*[2]Counter, error)
	// IsOutcomeUnknown reports whether an increment that failed with err may have been applied.
	IsOutcomeUnknown(err error) bool
	// Standalone reports whether the server is a standalone, whose reads are never stale.
	Standalone(ctx context.Context) bool
}

// Counter is the stored state of a counter: its last number, and the ID of the last reservation.
type Counter struct {
	Last          int64
	ReservationID bson.ObjectID
}

// incrementResult is the last allocated number, or the error, of each counter.
type incrementResult struct {
	last Counts
	errs [2]error
}
