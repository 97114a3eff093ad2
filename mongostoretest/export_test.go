package mongostoretest

import "time"

// Hurry sets how long a run of the clock may take.
func (c *Clock) Hurry(d time.Duration) { c.hurry = d }

// DelayedReplies returns the number of replies that SlowDown has delayed.
func (w *Weather) DelayedReplies() int { return w.proxy.Replies().Delayed }
