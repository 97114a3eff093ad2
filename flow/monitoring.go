package flow

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
)

// finishedRunsCountInterval is how often the stored counts of finished runs are updated. A monitor must read the newer runs one by one.
const finishedRunsCountInterval = time.Minute

// updateMonitorDataUntilDone builds the optional indexes, and periodically updates the stored counts of finished runs. After
// the first update, it skips the updates for as long as no run finishes, so that it adds no queries to an idle engine.
func (e *Engine) updateMonitorDataUntilDone(ctx context.Context) {
	for hadFinishedRuns := true; ; {
		if e.buildDeferredIndexes(ctx); !wait.For(ctx, finishedRunsCountInterval) {
			return
		}
		hasFinishedRuns := e.hasUntalliedRuns.Swap(false)
		if hasFinishedRuns || hadFinishedRuns { // an update omits runs that have only just finished, so update in the next round too
			e.tallyFinishedRuns(ctx)
		}
		hadFinishedRuns = hasFinishedRuns
	}
}

// tallyFinishedRuns updates the monitor's counts of finished runs. It only logs an error, because no run depends on the counts.
func (e *Engine) tallyFinishedRuns(ctx context.Context) {
	if err := mongox.Retry(ctx, e.queries.UpdateTally); err != nil && ctx.Err() == nil {
		e.hasUntalliedRuns.Store(true)
		e.log.Warn("flow: failed to count the finished runs for the monitor; will retry", "queue", e.name, "error", err)
	}
}

// maxIndexWaitAfterDrain is how long Drain waits for an index build. The server then continues the build on its own.
const maxIndexWaitAfterDrain = 5 * time.Second

// updateMonitorDataAfterDrain builds the monitor's indexes and counts the finished runs, for programs that call Drain instead of Run. It
// skips the counting if the clock is custom, which indicates a test.
func (e *Engine) updateMonitorDataAfterDrain(ctx context.Context) {
	if e.hasDeferredIndexes.Load() && !e.hasIndexWaitExpired && ctx.Err() == nil {
		buildCtx, cancel := context.WithCancel(context.WithoutCancel(ctx)) // drop ctx's deadline, at which the server would abort the build
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
		defer time.AfterFunc(maxIndexWaitAfterDrain, cancel).Stop()
		e.buildDeferredIndexes(buildCtx)
		e.hasIndexWaitExpired = buildCtx.Err() != nil && ctx.Err() == nil
	}
	if !e.userStore.HasCustomClock() && time.Since(e.lastTallyAfterDrain) >= finishedRunsCountInterval && e.hasUntalliedRuns.Swap(false) {
		e.lastTallyAfterDrain = time.Now()
		e.tallyFinishedRuns(ctx)
	}
}
