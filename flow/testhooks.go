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
		StreamDelay: &e.streamDelay, StreamIdleAfter: &e.readers.idleAfter, StreamMaxPause: &e.streamMaxPause,
		MaxHistoryCacheBytes: &e.histories.maxBytes, Activate: e.activate, ReadVersions: e.readVersions,
		CachedHistoryBytes: func() int {
			e.histories.mu.Lock()
			defer e.histories.mu.Unlock()
			return e.histories.bytes
		},
		WaitingReaders: func() (n int) {
			e.readers.mu.Lock()
			defer e.readers.mu.Unlock()
			for _, p := range e.readers.polls {
				n += len(p.requests)
			}
			return n
		},
	}
}
