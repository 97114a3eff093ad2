package flow

import (
	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin/hook"
)

type engineInternals = hook.EngineInternals[mongostore.OutboxEntry]

func init() { hook.Register(hook.Provider[Engine, Engine, engineInternals]{OfStore: exposeInternals}) }

// exposeInternals serves the tests in tests/flow, which cannot use an export_test.go of this directory.
func exposeInternals(e *Engine) engineInternals {
	return engineInternals{
		TimeSlice: &e.timeSlice, PipelineDelay: &e.pipelineDelay, ExtraWriteTime: &e.extraWriteTime,
		StreamDelay: &e.streams.WriteDelay, StreamIdleAfter: &e.streams.IdleAfter, StreamMaxPause: &e.streams.MaxWritePause,
		MaxHistoryCacheBytes: &e.histories.MaxBytes, Activate: e.activate, ReadVersions: e.readVersions,
		CachedHistoryBytes: e.histories.Size, WaitingReaders: e.streams.WaitingReaders,
	}
}
