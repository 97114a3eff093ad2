package flow

import (
	"cmp"
	"context"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

func init() {
	hook.EngineControl = func(engine any) any { return engineControl{engine.(*Engine)} }
	hook.CronSupport = func(engine any) any { return cronSupport{engine.(*Engine)} }
	hook.SavedRuns = func(engine any) any { return savedRuns{engine.(*Engine)} }
	hook.EngineInternals = func(engine any) any { return exposeInternals(engine.(*Engine)) }
}

// engineControl implements runquery.Control and runquery.Signals for the command and the monitor, so that Engine need not export these
// methods.
type engineControl struct{ *Engine }

func (engineControl) CheckSnapshot(id string, snapshot []byte) error {
	_, err := decodeRun(id, snapshot)
	return err
}

// CancelIf cancels a run if check accepts it, and repeats check if the run changes before the commit. If the caller checked first and then
// called Cancel, a new run with the same ID could replace the checked one in between, and be cancelled by mistake.
func (e engineControl) CancelIf(ctx context.Context, id, reason string, check func(string, string, *runformat.State) error) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err = cmp.Or(err, validateName("reason", cmp.Or(reason, "none"))); err != nil {
		return err
	}
	return e.cancel(ctx, e.queue, id, reason, func(r *run) error {
		if err := check(r.DefinitionID, r.Status, &r.State); err != nil || !runformat.IsFinished(r.Status) {
			return err
		}
		return r.finishedError()
	})
}

type engineInternals = hook.Internals[mongostore.OutboxEntry]

// exposeInternals gives the tests in tests/flow access to unexported parts of e. An export_test.go would not be visible to their package.
func exposeInternals(e *Engine) engineInternals {
	return engineInternals{
		TimeSlice: &e.timeSlice, PipelineDelay: &e.pipelineDelay, ExtraWriteTime: &e.extraWriteTime,
		StreamDelay: &e.streams.WriteDelay, StreamIdleAfter: &e.streams.IdleAfter, StreamMaxPause: &e.streams.MaxWritePause,
		MaxHistoryCacheBytes: &e.histories.MaxBytes, Activate: e.activate, ReadVersions: e.readVersions,
		CachedHistoryBytes: e.histories.Size, WaitingReaders: e.streams.WaitingReaders, MaxWatchInterval: &e.maxWatchInterval,
	}
}
