package runquery

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/execstore/mongostore/internal/base/wait"
)

// RedoOutcome says what RedoAll has done with one run.
type RedoOutcome int

// The outcomes of a RedoResult.
const (
	RedoNotAttempted RedoOutcome = iota // an error has stopped the work before this run
	RedoApplied                         // the run was redone as its target says
	RedoSkipped                         // the run is unchanged, for example because it was redone since the preview
	RedoUncertain                       // the run may or may not have been redone
)

// RedoResult is the outcome for one target. Err is set for RedoSkipped and RedoUncertain.
type RedoResult struct {
	RedoTarget
	Outcome RedoOutcome
	Err     error
}

// RedoAll redoes each target that still has the previewed failure, so a repeated call redoes no run twice. It calls report once for each
// target, in order. It stops at an error that concerns more than one run, and returns that error.
func (q *Queue) RedoAll(ctx context.Context, engine Control, targets []RedoTarget, report func(RedoResult)) (err error) {
	for batch := range slices.Chunk(targets, redoBatchSize) {
		results := make([]RedoResult, len(batch))
		for i, t := range batch {
			results[i].RedoTarget = t
		}
		if err == nil {
			err = q.redoBatch(ctx, engine, results)
		}
		for _, result := range results {
			report(result)
		}
	}
	return err
}

func (q *Queue) redoBatch(ctx context.Context, engine Control, results []RedoResult) error {
	ids := make([]string, len(results))
	for i, r := range results {
		ids[i] = r.ID
	}
	current, err := q.findByID(ctx, ids)
	if err != nil {
		return err
	}
	var isStopped atomic.Bool
	errs := wait.CollectErrors(len(results), maxConcurrentRedos, func(i int) error {
		r := &results[i]
		if isStopped.Load() {
			return nil
		}
		r.Outcome = RedoUncertain // remains the outcome after a panic
		err := r.redo(ctx, engine, current[r.ID])
		switch {
		case err == nil:
			r.Outcome = RedoApplied
		case concernsOneRun(err):
			r.Outcome = RedoSkipped
		default:
			isStopped.Store(true)
		}
		return err
	})
	for i := range results {
		results[i].Err = errs[i]
		if results[i].Outcome == RedoUncertain {
			err = cmp.Or(err, errs[i])
		}
	}
	return err
}

// redo takes the run as it is stored now, or the zero Row if it was deleted.
func (t RedoTarget) redo(ctx context.Context, engine Control, current Row) error {
	switch {
	case current.ID == "":
		return UnknownRunError(t.ID)
	case current.Err != nil:
		return current.Err
	case !current.FinishedAt.Equal(t.FailedAt):
		return Refusal(fmt.Sprintf("run %q has been redone, resumed or replaced since the preview", t.ID))
	}
	return engine.RedoAsPlanned(ctx, t.ID, RedoPlan{Kind: t.Kind, Version: t.Version})
}
