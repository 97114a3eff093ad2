package flow

import (
	"context"
	"iter"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// Stats holds the counts that show whether a queue is healthy.
type Stats struct {
	// Stats counts the due, leased, paused and dead-lettered runs.
	mongostore.Stats
	// Retrying is the number of runs that are blocked, or have a step that has failed and will be retried. Unlike the status RETRYING, it
	// includes the runs whose next attempt is due, waiting for a slot or in progress. While a run keeps executing, this number reflects the
	// run's first failure or its recovery within about 10 seconds.
	Retrying int64
	// Failing is the number of retrying runs that need attention: they are blocked, or a step has been failing for the Options.StuckAfter of
	// the engine that last tried it. A run that only needs newer code, as during a deploy, counts after a minute. Pausing a run does not
	// change whether it counts. Engine.Failing lists these runs.
	Failing int64
	// Blocked is the number of failing runs that a bug blocks.
	Blocked int64
	// OldestFailure is the earliest FailingRun.Since, or zero if no run is failing.
	OldestFailure time.Time
	// StoppedSchedules is the number of schedules that were cancelled or terminated. Each counts until it is restarted or deleted,
	// whatever Options.Retention is. See Engine.RestartSchedule.
	StoppedSchedules int64
}

// Stats counts the pending work and the problems of the engine's queue, by Config.Clock and outside any transaction in ctx. It
// reads only the runs that have pending entries, are retrying or are stopped schedules. The counts are not an atomic snapshot.
func (e *Engine) Stats(ctx context.Context) (Stats, error) {
	countPending := e.runs.Stats
	if admin.SkipsSleepingRuns(ctx) {
		countPending = admin.ForStore(e.runs).ActiveStats
	}
	pending, err := countPending(ctx)
	if err != nil {
		return Stats{}, err
	}
	counts, err := e.queries.CountFailures(ctx, 0)
	if err != nil {
		return Stats{}, err
	}
	stopped, err := e.queries.CountStoppedSchedules(ctx)
	if err != nil {
		return Stats{}, err
	}
	return Stats{
		Stats: pending, Retrying: int64(counts.Retrying), Failing: int64(counts.Failing), Blocked: int64(counts.Blocked),
		OldestFailure: counts.OldestFailure, StoppedSchedules: int64(stopped),
	}, nil
}

// FailingRun is a run that counts in Stats.Failing.
type FailingRun struct {
	// Summary is the run as mongostore.Store.List returns it.
	Summary mongostore.Summary
	// Call is "blocked", or the Pending.Name of the step that has been failing longest. Error is the text of its last failure.
	Call, Error string
	// Attempts is the number of the call's failed attempts, or 0 if an older run is stored without that number.
	Attempts int
	// Since is when the call's first attempt failed.
	Since time.Time
}

// Failing iterates over the runs that Stats.Failing counts, in the order in which they entered that count. It reads outside any transaction
// in ctx. An error ends the iteration.
func (e *Engine) Failing(ctx context.Context) iter.Seq2[FailingRun, error] {
	return func(yield func(FailingRun, error) bool) {
		for row, err := range e.queries.AllFailing(ctx) {
			if err != nil {
				yield(FailingRun{}, err)
				return
			}
			f := row.Failure
			if !yield(FailingRun{Summary: row.Summary, Call: f.Call, Error: f.Error, Attempts: f.Attempts, Since: f.Since}, nil) {
				return
			}
		}
	}
}
