package flow

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

// tallyInterval keeps the finished runs that a monitor must read itself few.
const tallyInterval = time.Minute

// updateMonitorDataUntilDone builds the deferred indexes, and keeps the tally of finished runs current. After its first tally, it sends
// no command while no run finishes.
func (e *Engine) updateMonitorDataUntilDone(ctx context.Context) {
	for hadFinishedRuns := true; ; {
		if e.buildDeferredIndexes(ctx); !wait.For(ctx, tallyInterval) {
			return
		}
		hasFinishedRuns := e.hasUntalliedRuns.Swap(false)
		if hasFinishedRuns || hadFinishedRuns { // the last tally has left out the newest runs
			e.tallyFinishedRuns(ctx)
		}
		hadFinishedRuns = hasFinishedRuns
	}
}

// tallyFinishedRuns only logs an error, because no run depends on the tally.
func (e *Engine) tallyFinishedRuns(ctx context.Context) {
	if err := e.queries.UpdateTally(ctx); err != nil && ctx.Err() == nil {
		e.hasUntalliedRuns.Store(true)
		e.log.Warn("flow: failed to count the finished runs for the monitor; will retry", "queue", e.name, "error", err)
	}
}

// maxIndexWaitAfterDrain bounds the wait for a build, which the server then continues alone. Later calls of Drain do not wait.
const maxIndexWaitAfterDrain = 5 * time.Second

// updateMonitorDataAfterDrain is for the programs that never call Run. A custom clock indicates a test, which needs no tally.
func (e *Engine) updateMonitorDataAfterDrain(ctx context.Context) {
	if e.lacksRunIndexes.Load() && !e.hasIndexWaitExpired && ctx.Err() == nil {
		buildCtx, cancel := context.WithCancel(context.WithoutCancel(ctx)) // the server would abort the build at a deadline
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
		defer time.AfterFunc(maxIndexWaitAfterDrain, cancel).Stop()
		e.buildDeferredIndexes(buildCtx)
		e.hasIndexWaitExpired = buildCtx.Err() != nil && ctx.Err() == nil
	}
	if !e.userStore.HasCustomClock() && time.Since(e.lastTallyAfterDrain) >= tallyInterval && e.hasUntalliedRuns.Swap(false) {
		e.lastTallyAfterDrain = time.Now()
		e.tallyFinishedRuns(ctx)
	}
}
