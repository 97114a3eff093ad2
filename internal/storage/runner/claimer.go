package runner

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
)

const (
	minPollInterval            = 50 * time.Millisecond  // poll interval right after the runner had work
	workerCapacityPollInterval = minPrefetchWindow / 2  // how often to check whether busy workers can take more work
	notifyOtherProcessesAfter  = 100 * time.Millisecond // how long due work waits for a worker before other processes are notified
)

func (st *activeRunner[T]) claimLoop(ctx context.Context) {
	interval := minPollInterval
	next := time.Now()
	var lastClaim time.Time
	var backoff mongox.Backoff
	poll := time.NewTimer(0)
	defer poll.Stop()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
			return
		case <-st.pollRescheduled:
			next = st.schedulePoll(next)
			poll.Reset(time.Until(next))
			continue
		case <-st.wakeSignal:
		case <-poll.C:
		}
		st.awaitClaimInterval(ctx, lastClaim)
		d, ok := st.awaitWorkerCapacity(ctx)
		if !ok {
			return
		}
		lastClaim = time.Now()
		// A poll looks for all due work, whereas Wake may name just one ID. Poll on schedule even after a
		// Wake, so that frequent Wake calls cannot starve the other work.
		polled := st.tryBeginScheduledPoll(next)
		claimed, err := st.claimWhileWorkIsDue(ctx, d, polled)
		pause := backoff.Delay(err, 0)
		if err != nil {
			st.cfg.Logger.Warn("mongostore: failed to claim due work", "error", err)
			wait.For(ctx, pause) // ignores Wake, or each commit would cause another claim on an overloaded server
		}
		switch soon := time.Now().Add(minPollInterval); {
		case polled && (claimed == 0 || err != nil):
			interval = min(2*interval, st.cfg.PollEvery)
			next = time.Now().Add(st.delayAfterEmptyPoll(ctx, interval, err))
		case polled || claimed > 0 && soon.Before(next):
			interval = min(minPollInterval, st.cfg.PollEvery)
			next = soon
		}
		next = st.schedulePoll(next)
		poll.Reset(time.Until(next))
	}
}

// awaitClaimInterval waits until Config.MinClaimInterval has passed since the last claim, or all workers are idle.
func (st *activeRunner[T]) awaitClaimInterval(ctx context.Context, lastClaim time.Time) {
	rest := st.cfg.MinClaimInterval - time.Since(lastClaim)
	if rest <= 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, rest)
	defer cancel()
	for ctx.Err() == nil && st.hasBusyWorker() {
		select {
		case <-st.workerCapacityChanged:
		case <-ctx.Done():
		}
	}
}

func (st *activeRunner[T]) hasBusyWorker() bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	return len(st.policy.running) > 0
}

// claimWhileWorkIsDue claims leases until no more work is due, and returns how many it claimed.
func (st *activeRunner[T]) claimWhileWorkIsDue(ctx context.Context, d Demand, isPoll bool) (claimed int, err error) {
	// If the runner was woken for just one ID, claim that ID directly, which saves a command.
	if ids := st.drainIDsFromWakeCalls(); len(ids) == 1 && ids[0] != "" && !isPoll {
		sent := time.Now()
		d.FirstAttempts = false
		st.popDueTimeToNotifyPeersOf(sent)
		leases, err := st.source.ClaimOne(st.inFlightWriteCtx, ids[0], d)
		st.enqueueClaim(leases, d, sent)
		return len(leases), err
	}
	for {
		n, more, err := st.claimAndEnqueue(d)
		st.setCaughtUp(err == nil && !more)
		claimed += n
		if err != nil || !more {
			return claimed, err
		}
		if d, more = st.awaitWorkerCapacity(ctx); !more {
			return claimed, nil
		}
		st.drainIDsFromWakeCalls()
	}
}

// claimUntilIdle claims work for the workers until nothing is due and no lease is held.
func (st *activeRunner[T]) claimUntilIdle(ctx context.Context) error {
	for {
		d, ok := st.awaitWorkerCapacity(ctx)
		if !ok {
			return ctx.Err()
		}
		st.drainIDsFromWakeCalls()
		select {
		case <-st.drainSignal: // discard an earlier signal, because the claim below finds its work
		default:
		}
		busy := st.numHeldLeases() > 0
		d.IsDrain = true
		d.Exhaustive = !busy
		switch n, more, err := st.claimAndEnqueue(d); {
		case err != nil:
			return err
		case more:
			continue
		case n == 0 && !busy:
			return nil
		}
		select { // another claim would find little, so wait until running work may have made more work due
		case <-st.drainSignal:
		case <-ctx.Done():
		}
	}
}

// claimAndEnqueue claims one batch of leases and queues them for the workers. A shutdown gives the claim a short time
// to finish, because only the server's reply says which leases were taken and must be released.
func (st *activeRunner[T]) claimAndEnqueue(d Demand) (claimed int, more bool, err error) {
	sent := time.Now()
	unnotifiedDueAt := st.popDueTimeToNotifyPeersOf(sent)
	leases, more, err := st.source.ClaimLeases(st.inFlightWriteCtx, d)
	st.enqueueClaim(leases, d, sent)
	more = more || d.FirstAttempts
	if more && !unnotifiedDueAt.IsZero() {
		st.NotifyIfDelayed(unnotifiedDueAt)
	}
	return len(leases), more, err
}

// awaitWorkerCapacity blocks until the workers can take more work, and returns how much to claim. It returns
// false if ctx ends first. If due work waits too long meanwhile, other processes are asked to take it.
func (st *activeRunner[T]) awaitWorkerCapacity(ctx context.Context) (d Demand, ok bool) {
	recheck := time.NewTicker(workerCapacityPollInterval)
	defer recheck.Stop()
	for ctx.Err() == nil {
		st.mu.Lock()
		d = st.policy.computeAmountToClaim(time.Now())
		st.mu.Unlock()
		d.Reserve = st.reserveForClaim
		if d.Limit > 0 {
			return d, true
		}
		st.setCaughtUp(false)
		select {
		case <-st.workerCapacityChanged:
		case <-ctx.Done():
		case now := <-recheck.C:
			if !st.popDueTimeToNotifyPeersOf(now.Add(-notifyOtherProcessesAfter)).IsZero() {
				st.source.Notify()
			}
		}
	}
	return d, false
}

func (st *activeRunner[T]) delayAfterEmptyPoll(ctx context.Context, usual time.Duration, claimErr error) time.Duration {
	if st.cfg.IdleDelay == nil || claimErr != nil {
		return usual
	}
	return st.cfg.IdleDelay(ctx, usual)
}
