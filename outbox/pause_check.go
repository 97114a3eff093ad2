package outbox

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// A store reads the pauses only when it has found work, and reuses the result for a second. It checks them at three points:
//
//   - Before a claim or a poll, if the last read found one of its handlers paused. That keeps a paused backlog from being read.
//   - While a claim takes its leases, so that the read adds no latency. The claim restores the deliveries of a paused handler.
//   - Before a handler is called, because its delivery may have waited for a worker.

const (
	maxPausesAge = time.Second

	// Behind a router, the shard that holds the pauses may be down while others have work. No pause can change then, so a store goes on
	// with its last read.
	pausesShardTimeout = 500 * time.Millisecond
)

// pauseState is what a Store knows about the pauses. It is safe for concurrent use.
type pauseState struct {
	reads sharedRead[pausesByHandler]

	mu   sync.Mutex
	last pausesByHandler // the result of the last successful read
}

func (p *pauseState) lastRead() pausesByHandler {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.last
}

func (p *pauseState) record(pauses pausesByHandler) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last = pauses
}

// currentPauses returns the pauses as of at most maxPausesAge ago. The topology must be known.
func (s *Store) currentPauses(ctx context.Context) (pausesByHandler, error) {
	pauses, err := s.pauses.reads.get(ctx, s.wallClock, maxPausesAge, s.refreshPauses)
	if err != nil {
		return nil, fmt.Errorf("read the paused handlers from %s: %w", s.sequenceCounters.Name(), err)
	}
	return pauses, nil
}

// refreshPauses uses a local read, which a lagging majority does not delay. A new primary has every acknowledged pause.
func (s *Store) refreshPauses(ctx context.Context) (pausesByHandler, error) {
	readCtx := ctx
	isSharded := s.routing().IsSharded()
	if isSharded {
		var cancel context.CancelFunc
		readCtx, cancel = context.WithTimeout(ctx, max(pausesShardTimeout, s.minPollTimeout))
		defer cancel()
	}
	pauses, err := s.readPauses(readCtx, s.sequenceCounters)
	switch {
	case err == nil:
		s.pauses.record(pauses)
	case isSharded && ctx.Err() == nil && mongox.IsTransient(err):
		s.rateLimitedLog.Warn("outbox: failed to read which handlers are paused; using the previous list", "error", err)
		return s.pauses.lastRead(), nil
	}
	return pauses, err
}

// omitPaused returns the handlers that are not known to be paused. It reads the pauses only to learn whether one has ended, so a handler
// in the result may have been paused meanwhile. After an error, the result is that of the last read.
func (s *Store) omitPaused(ctx context.Context, handlers []string) (_ []string, err error) {
	pauses := s.pauses.lastRead()
	isPaused := func(handler string) bool { return pauses[handler].isPaused() }
	if !slices.ContainsFunc(handlers, isPaused) {
		return handlers, nil
	}
	current, err := s.currentPauses(ctx)
	if err == nil {
		pauses = current
	}
	return slices.DeleteFunc(slices.Clone(handlers), isPaused), err
}

// blockPausedDeliveries moves the deliveries of paused handlers from leased to blocked.
func blockPausedDeliveries(leased, blocked []leasedDelivery, pauses pausesByHandler) (kept, _ []leasedDelivery) {
	for _, h := range leased {
		if !pauses[h.handlerID].isPaused() {
			kept = append(kept, h)
			continue
		}
		h.blockedBy = blockedByPause
		blocked = append(blocked, h)
	}
	return kept, blocked
}

// releaseIfPaused releases d and ends its job, if the handler is paused or may be. It reports whether it did.
func (sub *subscription) releaseIfPaused(job *runner.Job, d *Delivery) bool {
	pauses, err := sub.bus.store.currentPauses(job.Context())
	if !job.MayStart() || err == nil && !pauses[sub.handlerID].isPaused() { // Work itself releases a job that may not start
		return false
	}
	sub.Release(job.CleanupContext(), []*Delivery{d}, func(*Delivery) { job.DoneButDue() })
	return true
}

// shouldGiveUp reports whether to dead-letter d, whose handler has just failed. The time for which the handler was paused since d's first
// failure does not count.
func (sub *subscription) shouldGiveUp(ctx context.Context, d *Delivery, now time.Time) bool {
	failing := now.Sub(d.failingSince)
	if isOver := sub.retryPolicy.ShouldDeadLetter(d.handlerCallCount, failing); !isOver || sub.retryPolicy.GiveUpAfter == 0 {
		return isOver
	}
	pauses, err := sub.bus.store.currentPauses(ctx)
	paused := max(pauses[sub.handlerID].totalUntil(now)-d.pausedBeforeFailing, 0)
	return err == nil && sub.retryPolicy.ShouldDeadLetter(d.handlerCallCount, failing-paused)
}
