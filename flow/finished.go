package flow

import (
	"maps"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// FinishedRun describes the end of a run to Options.OnFinish.
type FinishedRun struct {
	// Queue is the run's Options.Queue. Status is DONE, FAILED or CANCELLED.
	Queue, RunID, Workflow, Status string
	// Duration is the time since Description.StartedAt, including all waits. It is never negative.
	Duration time.Duration
	// Error is the run's Summary.Outcome: the text of its error, or empty if the run is DONE.
	Error string

	carried *map[string]string // a pointer, because a map would make the programs that compare FinishedRun values fail to compile
}

// Carried returns a copy of the run's StepInfo.Carried, which may be nil.
func (r FinishedRun) Carried() map[string]string {
	if r.carried == nil {
		return nil
	}
	return maps.Clone(*r.carried)
}

// reportEnd logs a failure and calls Options.OnFinish, once the end of r is stored. The log is not rate-limited, because an operator must
// be able to find each failed run.
func (e *Engine) reportEnd(q *queue, r *run) {
	if r.Status == runformat.Failed {
		e.cfg.Logger.Error("flow: a run has failed", "run", r.ID, "workflow", r.DefinitionID, "error", r.Outcome)
	}
	if e.opts.OnFinish == nil || r.holdsSchedule() {
		return
	}
	ended := FinishedRun{
		Queue: q.name, RunID: r.ID, Workflow: r.DefinitionID, Status: r.Status, Error: r.Outcome, Duration: max(e.now().Sub(r.startedAt()), 0),
	}
	if len(r.Carried) > 0 {
		carried := r.Carried // a pointer into r would keep the run's input and result in memory
		ended.carried = &carried
	}
	_ = runner.CallHandler(e.log, r.ID+": Options.OnFinish", func() error { e.opts.OnFinish(ended); return nil })
}

// announceFinishedRun calls reportEnd, and notifies the callers of Result, Ask and Stream, after this engine has finished r. If a caller
// waits here, another process rarely waits too, and is not notified.
func (e *Engine) announceFinishedRun(q *queue, r *run) {
	e.reportEnd(q, r)
	isAwaitedHere := false
	if q == e.queue {
		e.hasUntalliedRuns.Store(true)
		isAwaitedHere = e.waiters.notify(r) > 0
		e.streams.NotifyFinished(r.ID)
	}
	if !isAwaitedHere || len(r.Requests) > 0 {
		q.notifications.NotifyOfOutcome(r.ID)
	}
}
