package flow

import (
	"context"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin/hook"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runquery"
)

func init() {
	hook.Register(hook.Provider[Engine, Engine, runquery.Control]{OfStore: func(e *Engine) runquery.Control { return engineControl{e} }})
	hook.Register(hook.Provider[Engine, Engine, engineInternals]{OfStore: exposeInternals})
}

// engineControl implements runquery.Control for the command and the monitor, without adding exported methods to Engine.
type engineControl struct{ *Engine }

func (engineControl) CheckSnapshot(id string, snapshot []byte) error {
	_, err := decodeRun(id, snapshot)
	return err
}

// CancelIf checks and cancels the same version of a run. If the caller checked first and then called Cancel, a rerun could replace
// the run in between, and be cancelled by mistake.
func (e engineControl) CancelIf(ctx context.Context, id string, check func(string, string, *runformat.State) error) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	return e.cancel(ctx, e.queue, id, func(r *run) error {
		if err := check(r.DefinitionID, r.Status, &r.State); err != nil || !runformat.IsFinished(r.Status) {
			return err
		}
		return r.finishedError()
	})
}

type engineInternals = hook.EngineInternals[mongostore.OutboxEntry]

// exposeInternals serves the tests in tests/flow, which cannot use an export_test.go of this directory.
func exposeInternals(e *Engine) engineInternals {
	return engineInternals{
		TimeSlice: &e.timeSlice, PipelineDelay: &e.pipelineDelay, ExtraWriteTime: &e.extraWriteTime,
		StreamDelay: &e.streams.WriteDelay, StreamIdleAfter: &e.streams.IdleAfter, StreamMaxPause: &e.streams.MaxWritePause,
		MaxHistoryCacheBytes: &e.histories.MaxBytes, Activate: e.activate, ReadVersions: e.readVersions,
		CachedHistoryBytes: e.histories.Size, WaitingReaders: e.streams.WaitingReaders,
	}
}
