package main

import (
	"cmp"
	"context"
	"iter"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// runBackend is the backend of a queue of workflow runs. When a step fails, its run sets a timer for the retry. The store sees only that
// ordinary timer, and does not report the run as stuck. runBackend therefore adds such runs to the results of stats and stuck.
type runBackend struct {
	*executionBackend
}

// backend returns x, wrapped in a runBackend if its store is a queue of workflow runs.
func (x *executionBackend) backend() backend {
	if x.engine != nil {
		return runBackend{executionBackend: x}
	}
	return x
}

// runQueries returns the queries for workflow runs. x must hold a queue.
func (x *executionBackend) runQueries() *runquery.Queue { return runquery.Open(x.Store) }

func (r runBackend) readStats(ctx context.Context) (storeStats, error) {
	counts, err := r.engine.Stats(ctx)
	s := r.describeStats(counts.Stats)
	stuck := r.app.queueCommand("stuck")
	s.counts[0].description = "runs with pending work (due now or later)"
	s.counts = append(s.counts,
		namedStatistic{"retrying", counts.Retrying, "runs with a failing step, or blocked by a bug", stuck},
		namedStatistic{"failing", counts.Failing, "of those need attention (blocked, or failing for StuckAfter)", ""},
		namedStatistic{"blocked", counts.Blocked, "of those are blocked by a bug", ""},
		namedStatistic{"stopped_schedules", counts.StoppedSchedules, "stopped schedules", r.app.queueCommand("schedules")},
	)
	return s, err
}

// stuckEntries yields the stuck entries, then the failing runs, and then the runs that are retrying but do not count as failing yet. It
// reads both groups of runs in one pass. With a query for each group, a run that began to count as failing between the two queries would be
// in neither.
func (r runBackend) stuckEntries(ctx context.Context) iter.Seq2[pendingOrDeadEntry, error] {
	return func(yield func(pendingOrDeadEntry, error) bool) {
		for e, err := range r.executionBackend.stuckEntries(ctx) {
			if !yield(e, err) {
				return
			}
		}
		var recent []pendingOrDeadEntry
		now := r.Now()
		for row, err := range r.runQueries().AllRetrying(ctx) {
			if err != nil {
				yield(pendingOrDeadEntry{}, err)
				return
			}
			if e := entryFromRetryingRun(row, row.Failure.IsStuck(now)); !*e.Failing {
				recent = append(recent, e)
			} else if !yield(e, nil) {
				return
			}
		}
		withoutErrors(recent)(yield)
	}
}

func entryFromRetryingRun(row runquery.Row, isFailing bool) pendingOrDeadEntry {
	f := row.Failure
	e := pendingOrDeadEntry{
		ID: row.ID, Kind: "run", Execution: row.ID, Status: row.Status, Call: f.Call, Failing: &isFailing, runCondition: row.Condition(),
		Target: cmp.Or(row.ActivePath, f.Call), Attempts: f.Attempts, Error: f.Error, FailingSince: f.Since, PausedAt: row.PausedAt,
		difference: row.Difference(),
	}
	if row.Status == runformat.Retrying {
		e.DueAt = f.RetryAt
	}
	return e
}
