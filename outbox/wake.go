package outbox

import (
	"context"
	"time"
)

// Handlers claim deliveries when this process or a notification signals new work, when the next known
// delivery becomes due, and on each poll. Only polling is required for correctness.

const (
	firstPoll  = 50 * time.Millisecond // used after a poll finds due deliveries; doubles while idle
	ringsAhead = time.Minute           // deliveries due later than this are left to polling
)

// poll checks for due deliveries until ctx is done. One query covers all handlers, so the idle cost does not
// grow with their number.
func (b *Bus) poll(ctx context.Context, handlers []string) {
	if len(handlers) == 0 {
		return
	}
	pause, rest := firstPoll, firstPoll
	for b.sleep(ctx, rest) {
		b.store.repairIfDue(ctx)
		pause = max(min(2*pause, b.cfg.PollEvery), b.minIdlePause)
		due, next, err := b.store.dueHandlers(ctx, handlers, pause)
		if err != nil && ctx.Err() == nil {
			b.store.cfg.Logger.Warn("outbox: failed to poll for due deliveries", "error", err)
		}
		rest = max(next.Sub(b.store.now()), time.Millisecond)
		if b.store.wake(setOf(due), false); len(due) > 0 {
			pause = min(firstPoll, b.cfg.PollEvery)
			rest = min(rest, pause)
		}
	}
}

// waitForPoll waits for d or until a poll is requested. It returns false if ctx is done.
func (b *Bus) sleep(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-b.sooner:
	case <-t.C:
	}
	return ctx.Err() == nil
}

// schedulePoll requests a poll at the time due, in Unix seconds, or after notifyHorizon if that is sooner.
func (b *Bus) hear(due float64) {
	look := func() {
		select {
		case b.sooner <- struct{}{}:
		default:
		}
	}
	if ahead := due - seconds(b.store.now()); ahead > 0 {
		time.AfterFunc(time.Duration(min(ahead, ringsAhead.Seconds())*float64(time.Second)), look)
		return
	}
	look()
}

// wakeLocal wakes the given handlers that run in this process, and reports whether all of them run here and
// have an idle worker. With notifyIfDelayed, those handlers notify other processes if they cannot start the
// work promptly.
func (s *Store) wake(handlers map[string]bool, notifyIfDelayed bool) (all bool) {
	awake := 0
	for sub := range s.running.Range {
		if sub := sub.(*subscription); handlers[sub.id] {
			if !sub.runner.Busy() {
				if awake++; notifyIfDelayed {
					sub.runner.NotifyIfDelayed(time.Now())
				}
			}
			sub.runner.Wake("")
		}
	}
	return awake >= len(handlers)
}

// wakeHandlers signals that handlers have work at the time due; zero means now. It notifies other processes
// if a handler is busy or does not run in this process.
func (s *Store) call(handlers map[string]bool, due time.Time) {
	now := s.now()
	if due.IsZero() {
		due = now
	}
	if !s.wake(handlers, true) && due.Before(now.Add(ringsAhead)) {
		s.bell.Ring(seconds(due))
	}
}

// setUpNotifier creates the notification collection. A failure is only logged, because the bus can poll
// instead.
func (s *Store) makeBell(ctx context.Context) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if err := s.bell.Make(ctx); err != nil {
		s.cfg.Logger.Info("outbox: failed to create the notification collection; handlers will rely on polling", "error", err)
	}
}

func seconds(t time.Time) float64 { return float64(t.UnixMilli()) / 1000 }
