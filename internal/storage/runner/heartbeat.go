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

// electionAllowance is the 12 s that MongoDB's manual allows for an election, and a second to find the new primary.
const electionAllowance = 13 * time.Second

// cancellationAfter returns when to cancel a job unless its lease is renewed again. The argument is the time at which the write that
// last took or renewed the lease was sent. The lease outlasts the result, by a quarter of LeaseFor for clock skew and by some time for
// the handler to return.
//
// An election can begin just before a renewal, and the job must outlast it. A LeaseFor below the default is too short for that.
func (st *activeRunner[T]) cancellationAfter(sent time.Time) time.Time {
	validFor := st.cfg.LeaseFor / 2
	if st.cfg.LeaseFor >= DefaultLeaseFor {
		validFor = max(validFor, st.renewInterval()+electionAllowance)
	}
	return sent.Add(validFor)
}

// ConfirmWithin returns how long a claim may wait for the server to confirm a lease, before it must release the lease. Otherwise the lease
// could expire, and the next claim would take that for a crash. A runner would have cancelled the job by then; see cancellationAfter.
// The minimum keeps a very short lease from failing every claim.
func ConfirmWithin(leaseFor time.Duration) time.Duration { return max(leaseFor/4*3, time.Second) }

// renewInterval is the age at which a lease is renewed. A renewal conflicts with a transaction that has read the leased
// document and writes it later. With a shorter interval, a handler whose transaction outlasts the interval would therefore fail in
// every attempt.
func (st *activeRunner[T]) renewInterval() time.Duration {
	return max(st.cfg.LeaseFor/4, time.Millisecond)
}

// renewalPrecision is how early a renewal may be sent to share a command, and how soon a failed one is retried.
func (st *activeRunner[T]) renewalPrecision() time.Duration {
	return min(st.renewInterval()/8, 250*time.Millisecond)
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

// takeLeasesToRenew returns the leases to renew now, and the timeout for that renewal. If no renewal is due, it returns
// only next, the time to call it again. Otherwise it also includes the leases that are nearly due, to save commands.
func (st *activeRunner[T]) takeLeasesToRenew(now time.Time) (leases []T, timeout time.Duration, next time.Time) {
	st.mu.Lock()
	defer st.mu.Unlock()
	timeout = st.renewInterval()
	next = now.Add(st.renewInterval()) // the earliest renewal of a lease that is claimed from now on
	for l, h := range st.heldLeases {
		if errors.Is(context.Cause(h.ctx), st.cfg.ErrLost) { // a shutdown also cancels h.ctx, but the handler still needs its lease
			continue
		}
		next = earlierTime(next, h.renewAt)
		if h.renewAt.Sub(now) <= st.renewalPrecision() {
			leases = append(leases, l)
		}
	}
	if next.After(now) {
		return nil, 0, next
	}
	for _, l := range leases {
		h := st.heldLeases[l]
		h.renewAt = now.Add(st.renewInterval())
		// After a failure, this renewal may go to a former primary that never replies. Time out early enough to try again
		// before the job is cancelled.
		if h.hasRenewalFailed {
			timeout = min(timeout, max(h.cancelAt.Sub(now)/2, st.overdueRenewalAge()))
		}
	}
	return leases, timeout, next
}

// retryFailedRenewals schedules an early retry for each lease that a renewal has failed to extend. The last argument is the time at
// which that renewal started.
func (st *activeRunner[T]) retryFailedRenewals(leases []T, began time.Time) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, l := range leases {
		if h := st.heldLeases[l]; h != nil && h.cancelAt.Before(st.cancellationAfter(began)) {
			h.hasRenewalFailed = true
			h.renewAt = began.Add(st.renewalPrecision())
			wait.TrySend(st.earlyRenewalSignal, struct{}{})
		}
	}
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

// overdueRenewalAge returns how long a renewal may take, given the server's latest write latency, before it is
// suspected of being blocked.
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
	cancelAt := st.cancellationAfter(sent)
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
		h.cancelAt = cancelAt
		h.hasRenewalFailed = false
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
