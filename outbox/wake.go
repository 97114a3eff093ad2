package outbox

import (
	"context"
	"time"
)

// When handlers look for work: at once where their own process or the bell says that there is some, at
// the time at which something is due next, and else by polling, on which alone everything depends.

const (
	firstPoll  = 50 * time.Millisecond // after something was due
	ringsAhead = time.Minute           // what is due later is found by polling
)

// poll looks for all handlers at once, so that many cost no more than one when nothing
// is due.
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
			b.store.cfg.Logger.Warn("outbox: what is due could not be looked for", "error", err)
		}
		rest = max(next.Sub(b.store.now()), time.Millisecond)
		if b.store.wake(setOf(due), false); len(due) > 0 {
			pause = min(firstPoll, b.cfg.PollEvery)
			rest = min(rest, pause)
		}
	}
}

// sleep pauses until the bus is to look again, and reports whether ctx still goes on.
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

// hear lets the bus look when something is due.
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

// wake lets the handlers that run in this process look for work at once. It reports whether all of
// them do run here, and have a worker that is free. With notifyIfDelayed, those notify other processes if the work
// has to wait after all.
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

// call lets handlers look for work that is due from a time on; zero is now. Where one does not run
// in this process, or is busy, it calls those in others.
func (s *Store) call(handlers map[string]bool, due time.Time) {
	now := s.now()
	if due.IsZero() {
		due = now
	}
	if !s.wake(handlers, true) && due.Before(now.Add(ringsAhead)) {
		s.bell.Ring(seconds(due))
	}
}

// makeBell goes without where it may not make the collection: then the bus polls.
func (s *Store) makeBell(ctx context.Context) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if err := s.bell.Make(ctx); err != nil {
		s.cfg.Logger.Info("outbox: the collection by which processes wake each other cannot be made, handlers will poll", "error", err)
	}
}

func seconds(t time.Time) float64 { return float64(t.UnixMilli()) / 1000 }
