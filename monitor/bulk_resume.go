package monitor

import (
	"context"
	"errors"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runquery"
)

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
