package main

import (
	"context"
	"iter"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// runBackend is the backend of a queue of workflow runs. A run with a failing step has no failing entry: it is RETRYING,
// and waits for a timer. The subcommands stats and stuck therefore report such runs separately.
type runBackend struct{ *executionBackend }

// backend returns x, or its runBackend if x holds a queue.
func (x *executionBackend) backend() backend {
	if x.engine != nil {
		return runBackend{x}
	}
	return x
}

func (r runBackend) readStats(ctx context.Context) (storeStats, error) {
	s, err := r.executionBackend.readStats(ctx)
	if err != nil {
		return s, err
	}
	n, err := r.countRetrying(ctx)
	s.counts = append(s.counts, namedStatistic{"retrying", n, "runs with a failing step, or blocked by a bug", r.app.withQueue("stuck")})
	return s, err
}

func (r runBackend) countRetrying(ctx context.Context) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	return r.app.collection(r.app.names.executions).CountDocuments(ctx, bson.D{{Key: "status", Value: runformat.Retrying}})
}

// stuckEntries yields the stuck entries, and then the RETRYING runs by ID.
func (r runBackend) stuckEntries(ctx context.Context) iter.Seq2[pendingOrDeadEntry, error] {
	return func(yield func(pendingOrDeadEntry, error) bool) {
		for e, err := range r.executionBackend.stuckEntries(ctx) {
			if !yield(e, err) {
				return
			}
		}
		for s, err := range r.All(ctx, mongostore.ListOptions{Statuses: []string{runformat.Retrying}}) {
			if !yield(pendingOrDeadEntry{ID: s.ID, Kind: "run", Execution: s.ID, Target: s.ActivePath, Error: s.Outcome, PausedAt: s.PausedAt}, err) {
				return
			}
		}
	}
}
