package flow

import "time"

// SetTimeSlice replaces the minute after which an activation ends early.
func (e *Engine) SetTimeSlice(d time.Duration) { e.timeSlice = d }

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
