package flow

import (
	"context"
	"errors"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runner"
)

// purge deletes the runs that are past the retention, and only then the checkpoints without a run. In the
// other order, Resume could repeat the steps of a run.
func (e *Engine) purge(ctx context.Context, now time.Time) error {
	if e.opts.Retention < 0 {
		return e.deleteOrphanedCheckpoints(ctx, now.Add(-defaultRetention))
	}
	cutoff := now.Add(-e.opts.Retention)
	if cutoff.Unix() <= 0 { // a generation cannot hold an earlier time
		return nil
	}
	if _, err := e.runs.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: cutoff}); err != nil {
		return err
	}
	return e.deleteOrphanedCheckpoints(ctx, cutoff)
}

// deleteOrphanedCheckpoints deletes the generations that began before cutoff and that no run has. That also cleans
// up after a crash in Delete or ContinueAsNew. A run that cannot be read keeps its checkpoints.
func (e *Engine) deleteOrphanedCheckpoints(ctx context.Context, cutoff time.Time) error {
	for after := (generationID{}); ; {
		page, err := e.checkpoints.generationsBetween(ctx, after, cutoff)
		if err != nil || len(page) == 0 {
			return err
		}
		isOrphan := make([]bool, len(page))
		runner.RunConcurrently(len(page), func(i int) {
			var r run
			err := e.runs.Load(ctx, page[i].run, &r)
			isOrphan[i] = errors.Is(err, mongostore.ErrNotFound) || err == nil && r.Generation != page[i].generation
		})
		var orphans []generationID
		for i, g := range page {
			if isOrphan[i] {
				orphans = append(orphans, g)
			}
		}
		if err := e.checkpoints.delete(ctx, orphans...); err != nil {
			return err
		}
		after = page[len(page)-1]
	}
}
