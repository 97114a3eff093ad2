package outbox

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/notify"
)

// Handlers claim deliveries when a publisher signals new work, when the next known delivery becomes due, and
// on each poll. The first two only reduce latency: polling alone finds every delivery.

const (
	minPollInterval         = 50 * time.Millisecond // used after a poll finds due deliveries; the interval doubles while idle
	maxNotificationLeadTime = time.Minute           // other processes are not notified of deliveries due further ahead; polling finds them

	// subscriptionPollInterval is long, because the bus polls on behalf of all subscriptions.
	subscriptionPollInterval = time.Hour
)

// runPollLoop checks for due deliveries until ctx is done, with one query however many handlers there are.
func (b *Bus) runPollLoop(ctx context.Context, handlers []string) {
	if len(handlers) == 0 {
		return
	}
	interval := minPollInterval
	delay := minPollInterval
	var backoff mongox.Backoff
	var held []string // paused handlers that have due deliveries; the poll does not read those again
	var repairs sync.WaitGroup
	defer repairs.Wait()
	for {
		if b.waitForPoll(ctx, delay) {
			interval = minPollInterval
		}
		if ctx.Err() != nil {
			return
		}
		interval = max(min(2*interval, b.cfg.PollEvery), b.minIdlePollInterval)
		p := b.store.newPoller(false)
		due, next, err := b.store.findDueHandlers(ctx, p, itemsNotInSet(handlers, setOf(held)), interval)
		withWork := slices.Concat(due, held)
		due, pausesErr := b.store.omitPaused(ctx, withWork)
		held = itemsNotInSet(withWork, setOf(due))
		err = cmp.Or(err, pausesErr)
		if err != nil && ctx.Err() == nil {
			b.store.cfg.Logger.Warn("outbox: failed to poll for due deliveries", "error", err)
		}
		if p.skippedShard.Load() {
			b.rateLimitedLog.Warn("outbox: a shard did not answer in time; delivering the work on the other shards", "collection", b.store.deliveries.Name())
		}
		delay = backoff.Delay(err, max(next.Sub(b.store.now()), time.Millisecond))
		repairs.Go(func() { b.store.repairStalledKeyQueuesIfDue(ctx) }) // a slow repair must not delay the next poll
		b.store.wakeLocalHandlers(setOf(due), false)
		if len(due) > 0 {
			interval = min(minPollInterval, b.cfg.PollEvery)
			delay = min(delay, interval)
		}
	}
}

// takeOverPolling is called when a subscription's own poll has found nothing, and returns the time until its next one. More deliveries are
// likely soon after recent ones, so the bus polls frequently again. That costs the same for any number of subscriptions.
func (b *Bus) takeOverPolling(context.Context, time.Duration) time.Duration {
	wait.TrySend(b.subscriptionIdled, struct{}{})
	return subscriptionPollInterval
}

// waitForPoll waits for d, or until a poll is requested or ctx is done. If a subscription becomes idle meanwhile, it shortens the wait and
// returns true.
func (b *Bus) waitForPoll(ctx context.Context, d time.Duration) (hasSubscriptionIdled bool) {
	planned := time.After(d)
	var soon <-chan time.Time
	for {
		select {
		case <-b.subscriptionIdled:
			if soon == nil {
				soon = time.After(max(2*minPollInterval, b.minIdlePollInterval))
			}
			continue
		case <-ctx.Done():
		case <-b.pollRequests:
		case <-planned:
		case <-soon:
		}
		return soon != nil
	}
}

// schedulePoll requests a poll at the given Unix time in seconds, or in one minute if that is sooner.
func (b *Bus) schedulePoll(due float64) {
	requestPoll := func() { wait.TrySend(b.pollRequests, struct{}{}) }
	if ahead := due - unixSeconds(b.store.now()); ahead > 0 {
		time.AfterFunc(time.Duration(min(ahead, maxNotificationLeadTime.Seconds())*float64(time.Second)), requestPoll)
		return
	}
	requestPoll()
}

// wakeLocalHandlers makes the given handlers claim deliveries, if they run in this process. It returns true if all of them
// run here and have an idle worker. If notifyIfDelayed is set, a handler that is slow to start the work notifies other
// processes, so that they can take it.
func (s *Store) wakeLocalHandlers(handlers map[string]bool, notifyIfDelayed bool) (all bool) {
	awake := 0
	for sub := range s.runningSubscriptions.Range {
		if sub := sub.(*subscription); handlers[sub.handlerID] {
			if !sub.runner.Busy() {
				awake++
				if notifyIfDelayed {
					sub.runner.NotifyIfDelayed(time.Now())
				}
			}
			sub.runner.Wake("")
		}
	}
	return awake >= len(handlers)
}

// wakeHandlers wakes the handlers for a delivery that is due at the given time; the zero time means now. It notifies other
// processes if a handler is busy or does not run in this process.
func (s *Store) wakeHandlers(handlers map[string]bool, due time.Time) {
	now := s.now()
	if due.IsZero() {
		due = now
	}
	if !s.wakeLocalHandlers(handlers, true) && due.Before(now.Add(maxNotificationLeadTime)) {
		s.notifier.Notify(unixSeconds(due))
	}
}

// wakeHandlersAfterForeignCommit wakes the handlers of txn once the transaction in ctx, which has inserted the delivery, has committed.
func (s *Store) wakeHandlersAfterForeignCommit(ctx context.Context, txn *txnAttempt, deliveryID string) {
	s.foreignTransactions.AfterCommit(ctx, deliveryID, 0, func() {
		s.makeClaimsSeeAppendedDeliveries(txn)
		s.wakeHandlers(txn.handlersToWakeAfterCommit, txn.earliestAppendedDueAt)
	})
}

// notifyDuringCommit notifies other processes before the commit has returned, so that their handlers can send a claim
// while the transaction waits for a majority. The parameter due is the earliest due time of the transaction's
// deliveries, or zero if it has none. Call stop when the commit has returned.
//
// Behind a router it does nothing, because a claim there skips a delivery until all shards have committed its transaction.
func (s *Store) notifyDuringCommit(due time.Time) (stop func()) {
	if due.IsZero() || due.After(s.now()) || s.runsAHandler() || s.routing().IsSharded() {
		return func() {}
	}
	return s.notifier.NotifyDuringWrite(unixSeconds(due), notify.Commit{})
}

func (s *Store) runsAHandler() bool {
	for range s.runningSubscriptions.Range {
		return true
	}
	return false
}

// setUpNotifier creates the notification collection. It only logs a failure, because the bus can poll.
func (s *Store) setUpNotifier(ctx context.Context) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if err := s.notifier.CreateCollection(ctx); err != nil {
		s.cfg.Logger.Info("outbox: failed to create the notification collection; handlers will rely on polling", "error", err)
	}
}

func unixSeconds(t time.Time) float64 { return float64(t.UnixMilli()) / 1000 }
