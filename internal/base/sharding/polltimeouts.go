package sharding

import (
	"sync"
	"time"
)

const (
	normalPollTimeout   = 500 * time.Millisecond
	degradedPollTimeout = 100 * time.Millisecond
	minLongPollTimeout  = time.Second
	maxLongPollTimeout  = 8 * time.Second // below the default timeout of a command
	longPollSpacing     = 5               // the interval between long polls, as a multiple of their timeout
)

// pollTimeouts chooses how long a poll waits for the shards. While a shard does not answer, every poll takes its whole
// timeout and delays the work on the other shards, so the timeout is shortened. An occasional poll gets a long timeout
// instead. Otherwise a shard that is only slow would never answer in time, and its work would never be found.
type pollTimeouts struct {
	now func() time.Time

	mu             sync.Mutex
	degraded       bool
	longTimeout    time.Duration
	nextLongPollAt time.Time
	foundWork      bool // a poll has found work since the last long poll
}

func (p *pollTimeouts) next() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch now := p.now(); {
	case !p.degraded:
		return normalPollTimeout
	case now.Before(p.nextLongPollAt):
		return degradedPollTimeout
	default:
		// A long poll delays the work on healthy shards, so its timeout grows only while they have no work.
		p.longTimeout = min(max(2*p.longTimeout, minLongPollTimeout), maxLongPollTimeout)
		if p.foundWork {
			p.longTimeout = minLongPollTimeout
		}
		p.nextLongPollAt = now.Add(longPollSpacing * p.longTimeout)
		p.foundWork = false
		return p.longTimeout
	}
}

func (p *pollTimeouts) record(partial, foundWork bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !partial {
		p.longTimeout = 0
		p.nextLongPollAt = time.Time{}
	}
	p.degraded = partial
	p.foundWork = partial && (p.foundWork || foundWork)
}

func (p *pollTimeouts) isDegraded() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.degraded
}
