package monitor

import (
	"context"
	"errors"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// skipOutcomes maps each verdict that leaves a run unchanged to the outcome that the page reports. It has no entry for paused runs, because
// the monitor changes those too.
var skipOutcomes = map[runquery.Verdict]runOutcome{
	runquery.SkipHealthy: runHasNothingFailed, runquery.SkipFinished: runAlreadyFinished, runquery.SkipFailed: runAlreadyFinished,
	runquery.SkipDeadLettered: runIsDeadLettered, runquery.SkipWaitingForSlot: runWaitsForSlot,
}

func needsResume(run runquery.Row) bool { return runquery.ResumeVerdict(run.Condition()).ChangesRun() }

// applyVerdict retries or resumes a run that was just read, as verdict says. It returns the outcome ifDue if the change succeeded and the
// run is not paused.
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

// retryRun ends the backoff of one run.
func (m *monitor) retryRun(r *pageRequest, selected []string) (string, error) {
	return m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) {
		outcome, err := m.endBackoff(r.ctx, run.Summary.ID)
		if done, ok := map[runOutcome]string{runRetried: "resumed", runResumedButPaused: "still paused"}[outcome]; ok {
			return done, err
		}
		return countOutcomes([]runResult{{Outcome: outcome}}).summary(), err
	})
}

// retryRuns ends the backoffs of the selected runs. If that fails for any run, it returns an error page that counts the outcomes of all
// selected runs, so that the operator knows that some may have changed.
func (m *monitor) retryRuns(r *pageRequest, selected []string) (string, error) {
	var results []runResult
	for _, id := range sortedSet(selectedIDs(selected)) {
		results = append(results, runResult{ID: id})
	}
	new(runBatch).apply(results, func(i int) (runOutcome, error) { return m.endBackoff(r.ctx, results[i].ID) })
	counts := countOutcomes(results)
	if err := firstActionError(results); err != nil {
		problem := *toPageError(err)
		problem.Text = strings.Join(counts.Sentences(), " ")
		return "", &problem
	}
	return counts.summary(), nil
}

func (m *monitor) endBackoff(ctx context.Context, id string) (runOutcome, error) {
	rows, err := m.runs.queries.Find(ctx, []string{id})
	switch {
	case err != nil:
		return runActionFailed, err
	case len(rows) == 0:
		return runIsGone, nil
	}
	return m.applyVerdict(ctx, rows[0], runquery.RetryVerdict(rows[0].Condition(), runquery.RetryOptions{}), runRetried)
}
