package mongostore

import (
	"context"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
)

// findDueExecutionsFromBound is like findDueExecutions, but starts at the claimer's lower bound, and advances that bound.
func (s *Store) findDueExecutionsFromBound(ctx context.Context, c *claimRequest, due document.DueRange) ([]bson.Raw, error) {
	if c.bound == nil {
		return s.findDueExecutions(ctx, c, due)
	}
	first := s.now()
	due.Floor = boundInSeconds(c.bound.BeginScan(s.systemTime(), document.Time(first)))
	c.usedBound = c.usedBound || due.Floor > 0
	docs, err := s.findDueExecutions(ctx, c, due)
	if len(docs) > 0 {
		first, _ = document.ReadSeconds(docs[0].Lookup("due_at"))
	}
	if err == nil && due.IsHead() && !due.FirstAttempts && !c.skippedShard {
		c.bound.Advance(document.Time(first))
	}
	return docs, err
}

// boundInSeconds converts a bound to a due_at, or to -Inf if there is none.
func boundInSeconds(from time.Time) float64 {
	if from.IsZero() {
		return math.Inf(-1)
	}
	return document.Seconds(from)
}

// scheduleClaimBelowBound ensures that a later claim reads the executions that c has omitted.
func (r *Relay) scheduleClaimBelowBound(c *claimRequest, isDrain bool) {
	from, expiresAt := r.bound.Current()
	switch {
	case isDrain && c.usedBound && !c.moreExecutionsDue: // Drain does not poll, so it must claim again at once
		r.bound.Reset()
		c.moreExecutionsDue = true
	case c.usedBound || !from.IsZero():
		r.runner.WakeAt(time.Now().Add(expiresAt.Sub(r.store.systemTime())))
	}
}
