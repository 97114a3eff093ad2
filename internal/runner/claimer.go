package runner

import (
	"context"
	"time"
)

const (
	firstPoll    = 50 * time.Millisecond  // after the runner had work
	recheckEvery = minHorizon / 2         // while it has no demand, which also grows with time
	notifyAfter  = 100 * time.Millisecond // for which due work has waited for its workers
)

// claimUntil feeds the workers until ctx ends.
func (st *stage[T]) claimUntil(ctx context.Context) {
	pause, next := firstPoll, time.Now()
	poll := time.NewTimer(0)
	defer poll.Stop()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
			return
		case <-st.sooner:
			next = st.plan(next)
			poll.Reset(time.Until(next))
			continue
		case <-st.wake:
		case <-poll.C:
		}
		d, ok := st.awaitDemand(ctx)
		if !ok {
			return
		}
		polled := st.beginPoll(next) // a process that commits all the time must not keep others waiting
		got, err := st.claimRound(ctx, d, polled)
		if err != nil {
			st.cfg.Logger.Warn("mongostore: a claim failed", "error", err)
		}
		switch soon := time.Now().Add(firstPoll); {
		case polled && (got == 0 || err != nil):
			pause = min(2*pause, st.cfg.PollEvery)
			next = time.Now().Add(st.rest(ctx, pause, err))
		case polled || got > 0 && soon.Before(next):
			pause, next = min(firstPoll, st.cfg.PollEvery), soon
		}
		next = st.plan(next)
		poll.Reset(time.Until(next))
	}
}

// claimRound claims as long as more is due. If it is not time to poll and the runner was woken for
// one thing, it claims that alone, which saves a command.
func (st *stage[T]) claimRound(ctx context.Context, d Demand, polled bool) (got int, err error) {
	if ids := st.takeWakes(); len(ids) == 1 && ids[0] != "" && !polled {
		sent := time.Now()
		d.FirstAttempts = false
		st.takeUnannounced(sent)
		leases, err := st.source.ClaimOne(st.resolving, ids[0], d)
		st.enqueue(leases, d, sent)
		return len(leases), err
	}
	for {
		n, more, err := st.claim(d)
		if got += n; err != nil || !more {
			return got, err
		}
		if d, more = st.awaitDemand(ctx); !more {
			return got, nil
		}
		st.takeWakes()
	}
}

// claimAll feeds the workers until nothing is due and no lease is held.
func (st *stage[T]) claimAll(ctx context.Context) error {
	for {
		d, ok := st.awaitDemand(ctx)
		if !ok {
			return ctx.Err()
		}
		st.takeWakes()
		busy := st.holding() > 0
		switch n, more, err := st.claim(d); {
		case err != nil:
			return err
		case n > 0 || more:
			continue
		case !busy:
			return nil
		}
		select { // a held lease may leave something due behind
		case <-st.changed:
		case <-ctx.Done():
		}
	}
}

// claim is not cancelled with the run: the leases that it took on the server could not be released then.
func (st *stage[T]) claim(d Demand) (got int, more bool, err error) {
	sent := time.Now()
	unannounced := st.takeUnannounced(sent)
	leases, more, err := st.source.Claim(st.resolving, d)
	st.enqueue(leases, d, sent)
	if more = more || d.FirstAttempts; more && !unannounced.IsZero() {
		st.NotifyIfDelayed(unannounced)
	}
	return len(leases), more, err
}

// awaitDemand waits until the policy wants a claim, or ctx ends. If unannounced work has to wait
// meanwhile, it notifies other processes.
func (st *stage[T]) awaitDemand(ctx context.Context) (d Demand, ok bool) {
	recheck := time.NewTicker(recheckEvery)
	defer recheck.Stop()
	for ctx.Err() == nil {
		st.mu.Lock()
		d = st.policy.demand(time.Now())
		st.mu.Unlock()
		if d.Limit > 0 {
			return d, true
		}
		select {
		case <-st.changed:
		case <-ctx.Done():
		case now := <-recheck.C:
			if !st.takeUnannounced(now.Add(-notifyAfter)).IsZero() {
				st.source.Notify()
			}
		}
	}
	return d, false
}

// rest is how long to sleep after a poll that found nothing, or failed.
func (st *stage[T]) rest(ctx context.Context, usual time.Duration, failed error) time.Duration {
	if st.cfg.Rest == nil || failed != nil {
		return usual
	}
	return st.cfg.Rest(ctx, usual)
}
