package batch

import (
	"context"
	"slices"
	"time"
)

// minShareOfLoad sets the minimum size of a new command: it must carry more than 1/minShareOfLoad of the number of requests
// that are already in flight. Up to four concurrent callers therefore each send their own command, and further callers are
// batched.
const minShareOfLoad = 4

// maxTimeoutGrowth is the largest factor by which high latency extends a Group's timeouts. Commands that wait for a lock
// raise the latency too. Without this limit, they could make the Group wait ever longer before it notices a blocked batch.
const maxTimeoutGrowth = 10

// A Group that prefers large batches sends one command at a time while that saves much work or costs little time. That is so for
// serialCommandCount commands after a batch of more than minShareOfLoad requests, or after a reply within maxFastLatency. Otherwise a
// few callers would wait for each other's writes, each of which takes a round trip between the members of a replica set.
const (
	serialCommandCount = 8
	maxFastLatency     = 3 * time.Millisecond
)

// load tracks a Group's commands in flight, and decides whether another may start. The Group's mutex guards it.
type load struct {
	maxInFlight         int
	minSlotTimeout      time.Duration
	prefersLargeBatches bool
	burstMemory         int // how many single requests in a row show that the load is low again

	inFlight       []*command       // commands that started less than slotTimeout ago, oldest first
	unanswered     int              // commands that have not returned, however old they are
	silentSince    time.Time        // when the server last replied, or the first unanswered command started if later
	expectedBursts int              // while positive, as after a batch, a new request is queued because more are likely
	serialCommands int              // while positive, only a full batch may start beside a command in flight, if prefersLargeBatches is set
	latencies      [5]time.Duration // latencies of the latest commands, newest first
	medianLatency  time.Duration
}

type command struct {
	startedAt time.Time
	requests  int
	abandoned int                // requests whose callers no longer wait
	cancel    context.CancelFunc // set if the command is shared
	isBlocked bool
}

// removeWaiter cancels a shared command once no caller waits for it.
func (c *command) removeWaiter() {
	c.abandoned++
	if c.abandoned == c.requests {
		c.cancel()
	}
}

// mayStart reports whether a command with n requests may be sent now. A command that is small compared with the requests in
// flight must wait for more requests; see minShareOfLoad. Otherwise a few callers would keep the server busy with tiny
// commands while a large batch is in flight.
func (l *load) mayStart(n int) bool {
	if len(l.inFlight) == 0 {
		return true
	}
	timeout := l.slotTimeout()
	l.inFlight = slices.DeleteFunc(l.inFlight, func(c *command) bool { return time.Since(c.startedAt) >= timeout })
	requests := 0
	for _, c := range l.inFlight {
		requests += c.requests
	}
	isOneAtATime := l.prefersLargeBatches && l.serialCommands > 0
	hasFairShare := n*minShareOfLoad > requests && (!isOneAtATime || requests == 0)
	return len(l.inFlight) < l.maxInFlight && (hasFairShare || n >= maxBatchSize)
}

// slotTimeout returns how long a command counts as in flight. It grows when the server is slow or has stopped
// answering, so that the server then gets fewer and larger commands.
func (l *load) slotTimeout() time.Duration {
	return extendTimeout(l.minSlotTimeout, max(2*l.medianLatency, time.Since(l.silentSince)/2))
}

func extendTimeout(usual, wanted time.Duration) time.Duration {
	return min(max(usual, wanted), maxTimeoutGrowth*usual)
}

// untilOldestStalls returns how much longer the oldest command counts as in flight. There must be one.
func (l *load) untilOldestStalls() time.Duration {
	return l.slotTimeout() - time.Since(l.inFlight[0].startedAt)
}

func (l *load) start(requests int) *command {
	c := &command{startedAt: time.Now(), requests: requests}
	l.inFlight = append(l.inFlight, c)
	l.expectedBursts = max(l.expectedBursts-1, 0)
	if requests > 1 {
		l.expectedBursts = l.burstMemory
	}
	l.serialCommands = max(l.serialCommands-1, 0)
	if requests > minShareOfLoad {
		l.serialCommands = serialCommandCount
	}
	l.unanswered++
	if l.unanswered == 1 {
		l.silentSince = c.startedAt
	}
	return c
}

func (l *load) finish(c *command) {
	l.unanswered--
	l.silentSince = time.Now()
	if !c.isBlocked {
		copy(l.latencies[1:], l.latencies[:])
		l.latencies[0] = l.silentSince.Sub(c.startedAt)
		sorted := l.latencies
		slices.Sort(sorted[:])
		l.medianLatency = sorted[len(sorted)/2]
		if l.latencies[0] < maxFastLatency {
			l.serialCommands = serialCommandCount
		}
	}
	l.freeSlot(c)
}

func (l *load) freeSlot(c *command) {
	l.inFlight = slices.DeleteFunc(l.inFlight, func(other *command) bool { return other == c })
}
