package flow

import (
	"context"
	"time"

	"github.com/execstore/mongostore"
)

// purge deletes the runs that are past the retention, and only then the checkpoints without a run. In the
// other order, Resume could repeat the steps of a run.
func (e *Engine) purge(ctx context.Context, now time.Time) error {
	cutoff := now.Add(-e.opts.Retention)
	if e.opts.Retention < 0 {
		cutoff = now.Add(-defaultRetention)
	}
	if cutoff.Unix() <= 0 { // a generation is an ObjectID, which cannot hold a time before 1970
		return nil
	}
	if e.opts.Retention > 0 {
		if _, err := e.runs.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: cutoff}); err != nil {
			return err
		}
	}
	return e.orphanScanner.Scan(ctx, now, cutoff)
}
