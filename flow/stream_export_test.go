package flow

import "time"

// SetStreamDelay replaces the time after which buffered items are written. Zero means the interval of the system clock.
func (e *Engine) SetStreamDelay(d time.Duration) { e.streamDelay = d }

// SetStreamIdleAfter replaces the time without an item after which a reader polls once a second.
func (e *Engine) SetStreamIdleAfter(d time.Duration) { e.readers.idleAfter = d }

// SetStreamMaxPause replaces the time without a write after which a writer checks its lease.
func (e *Engine) SetStreamMaxPause(d time.Duration) { e.streamMaxPause = d }

// WaitingReaders returns the number of readers that wait for a poll.
func (e *Engine) WaitingReaders() (n int) {
	e.readers.mu.Lock()
	defer e.readers.mu.Unlock()
	for _, p := range e.readers.polls {
		n += len(p.requests)
	}
	return n
}
