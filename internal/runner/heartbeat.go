package runner

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/batch"
	"github.com/execstore/mongostore/internal/mongox"
)

// minRenewalTimeout is how long a renewal may take on a fast server before the runner checks whether it is blocked.
const minRenewalTimeout = 250 * time.Millisecond

// Renewals must be frequent enough for a job to survive an election, which by MongoDB's manual takes up to 12 s.
const (
	electionAllowance        = 13 * time.Second // includes a second to find the new primary and to send the renewal
	minElectionRenewInterval = 2 * time.Second  // a lease that would need a shorter interval does not outlast an election
)

// renewInterval returns the age at which a lease is renewed. It is a quarter of LeaseFor, or less if an election that began just before
// that renewal would outlast the half of LeaseFor after which the job is cancelled.
func (r *Runner[T]) renewInterval() time.Duration {
	if r.sparesTransactions.Load() {
		return r.quarterOfLease()
	}
	return min(r.quarterOfLease(), max(r.cfg.LeaseFor/2-electionAllowance, minElectionRenewInterval))
}

func (r *Runner[T]) quarterOfLease() time.Duration { return max(r.cfg.LeaseFor/4, time.Millisecond) }

// spareTransactions makes the runner renew only every quarter of LeaseFor, if a renewal of h can have caused a write conflict. A
// handler's transaction that spans every renewal could otherwise never commit.
func (r *Runner[T]) spareTransactions(h *heldLease[T]) {
	if h.wasRenewalSent.Load() && r.renewInterval() < r.quarterOfLease() && !r.sparesTransactions.Swap(true) {
		r.cfg.Logger.Warn("mongostore: a handler's transaction has conflicted with a lease renewal; renewals are now less frequent, "+
			"so an election may cancel handlers; shorten the transaction or raise LeaseFor to a minute", "execution", h.ID)
	}
}

// renewLeasesLoop renews the held leases until ctx ends.
func (st *activeRunner[T]) renewLeasesLoop(ctx context.Context) {
	for isFailing := false; ctx.Err() == nil; {
		began, interval := time.Now(), st.renewInterval()
		leases, oldest := st.takeLeasesToRenew(began, interval)
		next, timeout := oldest.Add(interval), st.quarterOfLease()
		if isFailing { // a command to a silent former primary must leave time for another
			timeout = min(timeout, max(time.Until(oldest.Add(st.cfg.LeaseFor/2))/2, st.overdueRenewalAge()))
		}
		var err error
		if len(leases) > 0 {
			next, err = began.Add(interval/8), st.renewLeases(ctx, leases, timeout) // the pause limits the retries of a failing renewal
		}
		if err != nil && !isFailing {
			st.cfg.Logger.Warn("mongostore: failed to extend leases", "leases", len(leases), "error", err)
		}
		isFailing = err != nil
		select {
		case <-ctx.Done():
		case <-time.After(time.Until(next)):
		case <-st.earlyRenewalSignal:
		}
	}
}

// takeLeasesToRenew returns nothing until a lease was last written an interval ago, so a short job costs no renewal. It then includes the
// leases of half that age, to save commands. oldest is the earliest time at which a lease was last written, or now.
func (st *activeRunner[T]) takeLeasesToRenew(now time.Time, interval time.Duration) (leases []T, oldest time.Time) {
	st.mu.Lock()
	defer st.mu.Unlock()
	oldest = now
	for l, h := range st.heldLeases {
		if errors.Is(context.Cause(h.ctx), st.cfg.ErrLost) { // a shutdown also cancels h.ctx, but the handler still needs its lease
			continue
		}
		if oldest = earlierTime(oldest, h.writtenAt); now.Sub(h.writtenAt) >= interval/2 {
			leases = append(leases, l)
		}
	}
	if now.Sub(oldest) < interval {
		return nil, oldest
	}
	for _, l := range leases {
		st.heldLeases[l].wasRenewalSent.Store(true)
	}
	return leases, oldest
}

// renewLeases returns an error if the server has renewed none of the leases.
func (st *activeRunner[T]) renewLeases(ctx context.Context, leases []T, timeout time.Duration) error {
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
		return err
	}
	return nil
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
		OverdueAfter: min(st.overdueRenewalAge(), st.quarterOfLease()/4),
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
		if sent.Before(h.writtenAt) { // a probe has renewed this lease more recently
			continue
		}
		if h.writtenAt = sent; h.expiryTimer.Stop() { // Stop returns false if the timer has just cancelled the job
			h.expiryTimer.Reset(st.cfg.LeaseFor/2 - time.Since(sent))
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
