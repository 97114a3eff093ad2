package monitor

import (
	"context"
	"errors"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runquery"
)

// skipOutcomes has the outcome of each verdict that leaves a run unchanged. The monitor does not skip paused runs.
var skipOutcomes = map[runquery.Verdict]runOutcome{
	runquery.SkipHealthy: runHasNothingFailed, runquery.SkipFinished: runAlreadyFinished, runquery.SkipFailed: runAlreadyFinished,
	runquery.SkipDeadLettered: runIsDeadLettered, runquery.SkipWaitingForSlot: runWaitsForSlot,
}

func needsResume(run runquery.Row) bool { return runquery.ResumeVerdict(run.Condition()).ChangesRun() }

// applyVerdict retries or resumes a run that was just read. It returns ifDue if that has made the run due.
func (m *monitor) applyVerdict(ctx context.Context, run runquery.Row, verdict runquery.Verdict, ifDue runOutcome) (runOutcome, error) {
	switch {
	case run.Err != nil:
		return runActionFailed, run.Err
	case !verdict.ChangesRun():
		return skipOutcomes[verdict], nil
	}
	switch err := verdict.Apply(ctx, runquery.ControlOf(m.runs.engine), run.ID); {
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
	return ifDue, nil
}
