package flow

import "time"

// SetTimeSlice replaces the minute after which an activation ends early.
func (e *Engine) SetTimeSlice(d time.Duration) { e.timeSlice = d }
