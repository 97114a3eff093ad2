package runner

import (
	"context"
	"time"
)

const (
	minPollInterval       = 50 * time.Millisecond  // poll interval right after the runner had work
	demandRecheckInterval = minHorizon / 2         // demand can also grow with time alone, so recheck it this often
	notifyAfter           = 100 * time.Millisecond // how long due work waits for a worker before other processes are notified
)

// claimLoop claims work for the workers until ctx ends.
func (st *runState[T]) claimLoop(ctx context.Context) {
	interval, next := minPollInterval, time.Now()
	poll := time.NewTimer(0)
	defer poll.Stop()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
			return
		case <-st.pollMoved:
			next = st.schedulePoll(next)
			poll.Reset(time.Until(next))
			continue
		case <-st.wake:
		case <-poll.C:
		}
		d, ok := st.awaitDemand(ctx)
		if !ok {
			return
		}
		polled := st.beginPoll(next) // poll even when woken, so that frequent local commits do not starve other work
		got, err := st.claimRound(ctx, d, polled)
		if err != nil {
			st.cfg.Logger.Warn("mongostore: failed to claim due work", "error", err)
		}
		switch soon := time.Now().Add(minPollInterval); {
		case polled && (got == 0 || err != nil):
			interval = min(2*interval, st.cfg.PollEvery)
			next = time.Now().Add(st.idleDelay(ctx, interval, err))
		case polled || got > 0 && soon.Before(next):
			interval, next = min(minPollInterval, st.cfg.PollEvery), soon
		}
		next = st.schedulePoll(next)
		poll.Reset(time.Until(next))
	}
}

// claimRound claims until no more work is due. If no poll is due and the runner was woken for a single ID, it
// claims only that ID, which saves a command.
func (st *runState[T]) claimRound(ctx context.Context, d Demand, polled bool) (got int, err error) {
	if ids := st.takeWokenIDs(); len(ids) == 1 && ids[0] != "" && !polled {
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
		st.takeWokenIDs()
	}
}

// claimUntilIdle claims work for the workers until nothing is due and no lease is held.
func (st *runState[T]) claimUntilIdle(ctx context.Context) error {
	for {
		d, ok := st.awaitDemand(ctx)
		if !ok {
			return ctx.Err()
		}
		st.takeWokenIDs()
		busy := st.numHeld() > 0
		switch n, more, err := st.claim(d); {
		case err != nil:
			return err
		case n > 0 || more:
			continue
		case !busy:
			return nil
		}
		select { // finishing a held lease may make more work due
		case <-st.demandChanged:
		case <-ctx.Done():
		}
	}
}

// claim sends one claim and queues its leases. A stop does not cancel it at once, because leases already
// taken on the server could then not be released.
func (st *runState[T]) claim(d Demand) (got int, more bool, err error) {
	sent := time.Now()
	unannounced := st.takeUnannounced(sent)
	leases, more, err := st.source.Claim(st.resolving, d)
	st.enqueue(leases, d, sent)
	if more = more || d.FirstAttempts; more && !unannounced.IsZero() {
		st.NotifyIfDelayed(unannounced)
	}
	return len(leases), more, err
}

// awaitDemand blocks until the policy asks for a claim or ctx ends. If due work waits for longer than
// notifyAfter meanwhile, it notifies other processes.
func (st *runState[T]) awaitDemand(ctx context.Context) (d Demand, ok bool) {
	recheck := time.NewTicker(demandRecheckInterval)
	defer recheck.Stop()
	for ctx.Err() == nil {
		st.mu.Lock()
		d = st.policy.demand(time.Now())
		st.mu.Unlock()
		if d.Limit > 0 {
			return d, true
		}
		select {
		case <-st.demandChanged:
		case <-ctx.Done():
		case now := <-recheck.C:
			if !st.takeUnannounced(now.Add(-notifyAfter)).IsZero() {
				st.source.Notify()
			}
		}
	}
	return d, false
}

// idleDelay returns how long to sleep after a poll that failed or found no work.
func (st *runState[T]) idleDelay(ctx context.Context, usual time.Duration, claimErr error) time.Duration {
	if st.cfg.IdleDelay == nil || claimErr != nil {
		return usual
	}
	return st.cfg.IdleDelay(ctx, usual)
}
