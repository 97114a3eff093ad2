package monitor

import (
	"context"
	"errors"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runquery"
)

// resumeRuns resumes the selected runs. After an error, its error page says what has happened to the others.
func (m *monitor) resumeRuns(r *pageRequest, selected []string) (string, error) {
	var results []runResult
	for _, id := range sortedSet(selectedIDs(selected)) {
		results = append(results, runResult{ID: id})
	}
	new(runBatch).apply(results, func(i int) (runOutcome, error) {
		switch rows, err := m.runs.queries.Find(r.ctx, []string{results[i].ID}); {
		case err != nil:
			return runActionFailed, err
		case len(rows) == 0:
			return runIsGone, nil
		default:
			return m.resumeListedRun(r.ctx, rows[0])
		}
	})
	counts := countOutcomes(results)
	if err := firstActionError(results); err != nil {
		problem := *toPageError(err)
		problem.Text = strings.Join(counts.Sentences(), " ")
		return "", &problem
	}
	return counts.summary(), nil
}

// needsResume reports whether a run is failed, retrying or dead-lettered.
func needsResume(run runquery.Row) bool {
	return run.Status == runformat.Failed || run.Failure != nil || run.IsDeadLettered
}

// resumeListedRun resumes a run that was just read.
func (m *monitor) resumeListedRun(ctx context.Context, run runquery.Row) (runOutcome, error) {
	switch {
	case run.Err != nil:
		return runActionFailed, run.Err
	case !needsResume(run) && run.IsFinished():
		return runAlreadyFinished, nil
	case !needsResume(run):
		return runHasNothingFailed, nil
	}
	switch err := m.runs.engine.Resume(ctx, run.ID); {
	case errors.Is(err, mongostore.ErrNotFound):
		return runIsGone, nil
	case errors.Is(err, flow.ErrFinished) && !run.IsFinished():
		return runAlreadyFinished, nil
	case errors.Is(err, flow.ErrFinished):
		return runNotResumable, err
	case err != nil:
		return runActionFailed, err
	case !run.PausedAt.IsZero():
		return runResumedButPaused, nil
	}
	return runResumed, nil
}
