package flow

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

// tallyInterval keeps the finished runs that a monitor must read itself few.
const tallyInterval = time.Minute

// serveMonitorsUntilDone builds the deferred indexes, and keeps the tally of finished runs current. After its first tally, it sends
// no command while no run finishes.
func (e *Engine) serveMonitorsUntilDone(ctx context.Context) {
	for hadFinishedRuns := true; ; {
		if err := e.buildDeferredIndexes(ctx); err != nil && ctx.Err() == nil {
			e.log.Warn("flow: failed to build the indexes for listing runs; will retry", "queue", e.name, "error", err)
		}
		if !wait.For(ctx, tallyInterval) {
			return
		}
		hasFinishedRuns := e.hasFinishedRuns.Swap(false)
		if hasFinishedRuns || hadFinishedRuns { // the last tally has left out the newest runs
			e.tally(ctx)
		}
		hadFinishedRuns = hasFinishedRuns
	}
}

// tally only logs an error, because no run depends on the tally.
func (e *Engine) tally(ctx context.Context) {
	if err := e.queries.UpdateTally(ctx); err != nil && ctx.Err() == nil {
		e.hasFinishedRuns.Store(true)
		e.log.Warn("flow: failed to count the finished runs for the monitor; will retry", "queue", e.name, "error", err)
	}
}

// tallyAfterDrain serves the programs that never call Run. A custom clock indicates a test, which needs no tally.
func (e *Engine) tallyAfterDrain(ctx context.Context) {
	if !e.root.HasCustomClock() && time.Since(e.drainTalliedAt) >= tallyInterval && e.hasFinishedRuns.Swap(false) {
		e.drainTalliedAt = time.Now()
		e.tally(ctx)
	}
}
