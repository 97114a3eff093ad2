package batch

import (
	"context"
	"slices"
	"time"
)

// minShareOfLoad lets a command start only if it has more than 1/minShareOfLoad of the requests in flight. So up
// to that many concurrent callers each send their own command.
const minShareOfLoad = 4

// load tracks a Group's commands in flight, and decides whether another may start. The Group's mutex guards it.
type load struct {
	maxInFlight int
	slotTimeout time.Duration
	oneAtATime  bool // only a full batch may start while a command is in flight
	burstMemory int  // how many single requests in a row show that the load is low again

	inFlight       []*command    // commands that started less than slotTimeout ago, oldest first
	expectedBursts int           // positive after a shared command, because the next request is then unlikely to be alone
	medianLatency  time.Duration // running estimate over recent commands
}

type command struct {
	startedAt time.Time
	requests  int
	abandoned int                // requests whose callers no longer wait
	cancel    context.CancelFunc // set if the command is shared
}

// removeWaiter cancels a shared command once no caller waits for it.
func (c *command) removeWaiter() {
	if c.abandoned++; c.abandoned == c.requests {
		c.cancel()
	}
}

// mayStart reports whether a command with n requests may be sent now. It must carry a fair share of the load:
// otherwise a few callers would keep the server busy with tiny commands beside a large batch.
func (l *load) mayStart(n int) bool {
	l.inFlight = slices.DeleteFunc(l.inFlight, func(c *command) bool { return time.Since(c.startedAt) >= l.slotTimeout })
	requests := 0
	for _, c := range l.inFlight {
		requests += c.requests
	}
	hasFairShare := n*minShareOfLoad > requests && (!l.oneAtATime || requests == 0)
	return len(l.inFlight) < l.maxInFlight && (hasFairShare || n >= maxBatchSize)
}

// untilOldestStalls returns how much longer the oldest command counts as in flight. There must be one.
func (l *load) untilOldestStalls() time.Duration {
	return l.slotTimeout - time.Since(l.inFlight[0].startedAt)
}

func (l *load) start(requests int) *command {
	c := &command{startedAt: time.Now(), requests: requests}
	l.inFlight, l.expectedBursts = append(l.inFlight, c), max(l.expectedBursts-1, 0)
	if requests > 1 {
		l.expectedBursts = l.burstMemory
	}
	return c
}

func (l *load) finish(c *command) {
	if time.Since(c.startedAt) > l.medianLatency {
		l.medianLatency += l.medianLatency/8 + time.Millisecond
	} else {
		l.medianLatency -= l.medianLatency / 8
	}
	l.inFlight = slices.DeleteFunc(l.inFlight, func(other *command) bool { return other == c })
}
