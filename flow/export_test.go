package flow

import (
	"context"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// Activate handles a wake event without a relay.
func (e *Engine) Activate(ctx context.Context, event mongostore.OutboxEntry) error {
	return e.activate(ctx, event)
}

// SetTimeSlice replaces the minute after which an activation ends early.
func (e *Engine) SetTimeSlice(d time.Duration) { e.timeSlice = d }

// SetPipelineDelay replaces the time after which queued checkpoints are sent although no call waits for them.
func (e *Engine) SetPipelineDelay(d time.Duration) { e.pipelineDelay = d }

// InsertResult stores a step's result, given as JSON, without an activation.
func (e *Engine) InsertResult(ctx context.Context, id, step, result string) error {
	var r run
	if err := e.runs.Load(ctx, id, &r); err != nil {
		return err
	}
	cp := &checkpoint{name: runformat.StepCall(step, 0), kind: kindResult, data: payload{JSON: result}, attempts: 1, at: e.now()}
	_, err := e.checkpoints.insert(ctx, r.generationID(), cp)
	return err
}

// ReadVersions sends the poll for runs that wait for a slot or have an interruptible step.
func (e *Engine) ReadVersions(ctx context.Context, ids []string) (map[string]int64, error) {
	return e.readVersions(ctx, ids)
}

// WaitForSlowWrites keeps a shutdown from ending the write of an outcome on a busy machine.
func (e *Engine) WaitForSlowWrites() { e.extraWriteTime = time.Minute }

// SetHistoryCacheBytes replaces the bound of the cache of checkpoints.
func (e *Engine) SetHistoryCacheBytes(n int) { e.histories.maxBytes = n }

// CachedHistoryBytes returns the size of the cache of checkpoints.
func (e *Engine) CachedHistoryBytes() int {
	e.histories.mu.Lock()
	defer e.histories.mu.Unlock()
	return e.histories.bytes
}
