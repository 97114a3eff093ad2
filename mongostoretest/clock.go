package mongostoretest

import (
	"sync"
	"time"
)

// defaultOrigin is the time of a zero [Clock] before its first Advance.
var defaultOrigin = time.Date(2024, time.January, 1, 0, 0, 0, 0, time.UTC)

// Clock is a fake mongostore.Clock that moves only when it is advanced. The zero value is ready to use and
// starts at 2024-01-01 00:00:00 UTC; [NewClock] starts at another time. A Clock is safe for concurrent use
// and must not be copied.
type Clock struct {
	mu         sync.Mutex
	origin     time.Time // zero means defaultOrigin
	elapsed    time.Duration
	runTimeout time.Duration // zero means defaultRunTimeout
}

// NewClock returns a clock that starts at t.
func NewClock(t time.Time) *Clock { return &Clock{origin: t} }

// Now returns the clock's current time.
func (c *Clock) Now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.now()
}

// Advance moves the clock by d and returns the new time. A negative d moves the clock back, which simulates a
// clock adjustment.
func (c *Clock) Advance(d time.Duration) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.elapsed += d
	return c.now()
}

func (c *Clock) now() time.Time {
	origin := c.origin
	if origin.IsZero() {
		origin = defaultOrigin
	}
	return origin.Add(c.elapsed)
}
