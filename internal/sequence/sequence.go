// Package sequence allocates increasing sequence numbers from two counters on the server, one for events
// and one for spawns. Concurrent callers share one increment.
package sequence

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Counts holds one value for each of the two counters: events and spawns.
type Counts [2]int64

// Source stores the sequence counters on the server.
type Source interface {
	// Increment allocates n numbers from a counter, and returns the highest. All n numbers are greater than
	// above. If reservation is not zero, it is stored as the counter's ReservationID.
	Increment(ctx context.Context, counter int, n, above int64, reservation bson.ObjectID) (last int64, err error)
	// Read returns the stored state of the counters. It skips counter i unless wanted[i] is positive. Read
	// returns nil if the server's reads may be stale.
	Read(ctx context.Context, wanted Counts) (*[2]Counter, error)
	// IsOutcomeUnknown reports whether an increment that failed with err may have been applied.
	IsOutcomeUnknown(err error) bool
	// Standalone reports whether the server is a standalone, whose reads are never stale.
	Standalone(ctx context.Context) bool
}

// Counter is the stored state of a counter. ReservationID identifies the latest increment that reserved extra
// numbers for future use.
type Counter struct {
	Last          int64
	ReservationID bson.ObjectID
}

type incrementResult struct {
	lastAllocated Counts
	errsByCounter [2]error
}
