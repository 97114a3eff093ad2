// Package sequence hands out rising numbers to many callers, from two counters that stand on a
// server. Callers that wait at the same time are served by one increment.
package sequence

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Counts is a number for each of the two counters.
type Counts [2]int64

// Source is where the counters are.
type Source interface {
	// Increment moves a counter by n and returns its new value. What it was before is not below
	// the given number. With a mark, that stands in the counter afterwards.
	Increment(ctx context.Context, counter int, n, above int64, mark bson.ObjectID) (last int64, err error)
	// Read gives the wanted counters, those of which the count is above 0. Nil: the server is
	// one that may answer with what is old.
	Read(ctx context.Context, wanted Counts) (*[2]Counter, error)
	// Open reports whether an increment that ended with err may have been applied.
	Open(err error) bool
	// Standalone reports whether the server is one that never answers with what is old.
	Standalone(ctx context.Context) bool
}

// Counter is how a counter stands: its last number, and the mark of who left it there.
type Counter struct {
	Last int64
	Mark bson.ObjectID
}

// numbered is what one increment of the counters gave: the last number of each, or why not.
type numbered struct {
	last Counts
	errs [2]error
}
