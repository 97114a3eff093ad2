package runner

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
)

// minRenewalTimeout is how long a renewal may take on a fast server before the runner checks whether it is blocked.
const minRenewalTimeout = 250 * time.Millisecond

// A job is cancelled half of LeaseFor before its lease expires. To outlast an election that begins just before a renewal, the job must then
// still have electionAllowance left. More frequent renewals would achieve that too, but a transaction that writes the leased document
// could then never commit if it spans two of them. So the first renewal comes early, and each renewal makes the lease a little longer.

// electionAllowance is the 12 s that MongoDB's manual allows for an election, and a second to find the new primary.
const electionAllowance = 13 * time.Second

// RenewalFor returns how long a lease lasts after a renewal. A lease below the default is meant to end soon, so it gets no allowance.
func RenewalFor(leaseFor time.Duration) time.Duration {
	if leaseFor < DefaultLeaseFor {
		return leaseFor
	}
	return max(leaseFor, leaseFor-leaseFor/4+electionAllowance)
}

// firstRenewalAge returns when a lease is first renewed after its claim. A job of half that time costs no renewal.
func (st *activeRunner[T]) firstRenewalAge() time.Duration {
	return st.renewInterval() - (RenewalFor(st.cfg.LeaseFor) - st.cfg.LeaseFor)
}

func (st *activeRunner[T]) renewInterval() time.Duration {
	return max(st.cfg.LeaseFor/4, time.Millisecond)
}

// renewLeasesLoop renews the held leases until ctx ends. Renewals overlap, because a locked document can block one until its timeout.
func (st *activeRunner[T]) renewLeasesLoop(ctx context.Context) {
	var renewals sync.WaitGroup
	defer renewals.Wait()
	for ctx.Err() == nil {
		now := time.Now()
		leases, timeout, next := st.takeLeasesToRenew(now)
		if len(leases) > 0 {
			renewals.Go(func() {
				st.renewLeases(ctx, leases, timeout)
				st.retryFailedRenewals(leases, now)
			})
			continue
		}
		select {
		case <-ctx.Done():
		case <-time.After(time.Until(next)):
		case <-st.earlyRenewalSignal:
		}
	}
}

// takeLeasesToRenew returns no leases before next, when the first is due. It then includes those that are nearly due, to save commands.
func (st *activeRunner[T]) takeLeasesToRenew(now time.Time) (leases []T, timeout time.Duration, next time.Time) {
	st.mu.Lock()
	defer st.mu.Unlock()
	timeout, next = st.renewInterval(), now.Add(st.firstRenewalAge()) // next allows for a lease that is yet to be claimed
	for l, h := range st.heldLeases {
		if errors.Is(context.Cause(h.ctx), st.cfg.ErrLost) { // a shutdown also cancels h.ctx, but the handler still needs its lease
			continue
		}
		if next = earlierTime(next, h.renewAt); h.renewAt.Sub(now) <= st.renewInterval()/8 {
			leases = append(leases, l)
		}
	}
	if next.After(now) {
		return nil, 0, next
	}
	for _, l := range leases {
		h := st.heldLeases[l]
		if h.renewAt = now.Add(st.renewInterval()); h.hasRenewalFailed { // a command to a silent former primary must leave time for another
			timeout = min(timeout, max(h.cancelAt.Sub(now)/2, st.overdueRenewalAge()))
		}
	}
	return leases, timeout, next
}

// retryFailedRenewals makes the leases due again that have not been renewed since began.
func (st *activeRunner[T]) retryFailedRenewals(leases []T, began time.Time) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, l := range leases {
		if h := st.heldLeases[l]; h != nil && h.cancelAt.Before(st.cancellationAfterRenewal(began)) {
			h.hasRenewalFailed, h.renewAt = true, began.Add(st.firstRenewalAge()/8)
			wait.TrySend(st.earlyRenewalSignal, struct{}{})
		}
	}
}

func (st *activeRunner[T]) cancellationAfterRenewal(sent time.Time) time.Time {
	return sent.Add(RenewalFor(st.cfg.LeaseFor) - st.cfg.LeaseFor/2)
}

func (st *activeRunner[T]) renewLeases(ctx context.Context, leases []T, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(mongox.WithPriority(ctx), timeout)
	defer cancel()
	renew := func() error { return st.renewTogether(ctx, leases) }
	err := mongox.RetryWhileOverloaded(ctx, renew)
	if err != nil && ctx.Err() == nil {
		err = mongox.RetryWhileOverloaded(ctx, renew)
	}
	switch {
	case err == nil:
	case errors.Is(ctx.Err(), context.Canceled): // the runner has stopped, and needs no lease any more
	// The server responds, so a single document, such as one on an unavailable shard, may have failed the whole command.
	case ctx.Err() == nil && len(leases) > 1 && st.source.ProbeServer(ctx) == nil:
		st.renewSeparately(ctx, leases, time.Duration(st.writeLatency.Load()), func() {})
	default:
		st.rateLimitedLog.Warn("mongostore: failed to extend leases", "leases", len(leases), "error", err)
	}
}

// overdueRenewalAge returns how long a renewal can take on a server that is only as slow as it has been.
func (st *activeRunner[T]) overdueRenewalAge() time.Duration {
	return max(4*time.Duration(st.writeLatency.Load()), minRenewalTimeout)
}

// renewTogether renews leases in one command. If a document seems to block that command, renewTogether also renews the
// leases separately, and returns nil.
func (st *activeRunner[T]) renewTogether(ctx context.Context, leases []T) error {
	sharedCtx, cancelShared := context.WithCancel(ctx)
	defer cancelShared()
	separateCtx, cancelSeparate := context.WithCancel(ctx)
	defer cancelSeparate()
	sent := time.Now()
	deadline, _ := ctx.Deadline()
	var probeLatency atomic.Int64
	probe := func(ctx context.Context, i int) error {
		began := time.Now()
		err := st.extendLeases(ctx, leases[i:i+1])
		if err == nil {
			probeLatency.Store(int64(time.Since(began)))
		}
		return err
	}
	stop := batch.Watch{
		OverdueAfter: min(st.overdueRenewalAge(), st.renewInterval()/4),
		DecideAfter:  deadline.Sub(sent) / 2,
		Requests:     len(leases),
		Probe:        probe,
		ProbeServer:  st.source.ProbeServer,
	}.Start(ctx, func() {
		st.renewSeparately(separateCtx, leases, time.Duration(cmp.Or(probeLatency.Load(), st.writeLatency.Load())), cancelShared)
	})
	err := unlessNothingSent(st.extendLeases(sharedCtx, leases))
	if err == nil {
		st.writeLatency.Store(int64(time.Since(sent)))
		cancelSeparate()
	}
	if blocked := stop(); blocked {
		return nil
	}
	return err
}

// extendLeases renews leases on the server, and cancels the job of any lease that turns out to be lost.
func (st *activeRunner[T]) extendLeases(ctx context.Context, leases []T) error {
	sent := time.Now()
	lost, err := st.source.Extend(ctx, leases)
	if unlessNothingSent(err) != nil {
		return err
	}
	cancelAt := st.cancellationAfterRenewal(sent)
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, l := range leases {
		h, holding := st.heldLeases[l]
		if !holding {
			continue
		}
		if slices.Contains(lost, l) {
			h.cancel(st.cfg.ErrLost)
		}
		if cancelAt.Before(h.cancelAt) { // a probe has renewed this lease more recently
			continue
		}
		h.cancelAt, h.hasRenewalFailed = cancelAt, false
		if h.expiryTimer.Stop() { // Stop returns false if the timer has just cancelled the job
			h.expiryTimer.Reset(time.Until(cancelAt))
		}
	}
	return err
}

// ErrNothingSent is returned by Source.Extend if no lease needed a command. The leases count as renewed, but the call
// does not prove that the server responds.
var ErrNothingSent = errors.New("no lease needs a renewal")

func unlessNothingSent(err error) error {
	if errors.Is(err, ErrNothingSent) {
		return nil
	}
	return err
}
