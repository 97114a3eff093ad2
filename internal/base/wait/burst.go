package wait

import (
	"runtime"
	"time"
)

const (
	maxGapInBurst = 50 * time.Microsecond // about the time that a caller needs to prepare its next request
	maxBurstWait  = time.Millisecond
	maxYields     = 10_000 // ends the wait if the clock stands still, as it does under testing/synctest
)

// ForBurst yields the processor while goroutines keep joining a queue, so that a burst of them shares one
// command. It returns once queueLen has reached limit or has stopped growing. It does not sleep, because timers
// are too coarse for such short waits.
func ForBurst(queueLen func() int, limit int) {
	start := time.Now()
	seen := queueLen()
	grewAt := start
	for yields := 0; seen < limit && yields < maxYields; yields++ {
		runtime.Gosched()
		n := queueLen()
		now := time.Now()
		if n > seen {
			seen = n
			grewAt = now
		}
		if now.Sub(grewAt) >= maxGapInBurst || now.Sub(start) >= maxBurstWait {
			return
		}
	}
}
