package mongostoretest

import (
	"sync"
	"time"
)

// defaultStartTime is the time of a zero [Clock] before its first Advance.
var defaultStartTime = time.Date(2024, time.January, 1, 0, 0, 0, 0, time.UTC)

// Clock is a fake mongostore.Clock that moves only when it is advanced. The zero value is ready to use and
// starts at 2024-01-01 00:00:00 UTC; [NewClock] starts at another time. A Clock is safe for concurrent use
// and must not be copied.
type Clock struct {
	mu         sync.Mutex
	startTime  time.Time // zero means defaultStartTime
	elapsed    time.Duration
	runTimeout time.Duration // zero means defaultRunTimeout
}

// NewClock returns a clock that starts at t.
func NewClock(t time.Time) *Clock { return &Clock{startTime: t} }

// Now returns the clock's current time.
func (c *Clock) Now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nowLocked()
}

// Advance moves the clock by d and returns the new time. A negative d moves the clock back, which simulates a
// clock adjustment.
func (c *Clock) Advance(d time.Duration) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.elapsed += d
	return c.nowLocked()
}

func (c *Clock) nowLocked() time.Time {
	origin := c.startTime
	if origin.IsZero() {
		origin = defaultStartTime
	}
	return origin.Add(c.elapsed)
}
