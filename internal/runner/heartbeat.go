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

// renewLeasesLoop renews all held leases every LeaseFor/4 until ctx ends.
func (st *activeRunner[T]) renewLeasesLoop(ctx context.Context) {
	tick := time.NewTicker(st.renewInterval())
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			st.renewHeldLeases(ctx)
		case <-st.earlyRenewalSignal:
			st.renewHeldLeases(ctx)
		}
	}
}

func (st *activeRunner[T]) renewInterval() time.Duration {
	return max(st.cfg.LeaseFor/4, time.Millisecond)
}

func (st *activeRunner[T]) renewHeldLeases(ctx context.Context) {
	st.mu.Lock()
	leases := make([]T, 0, len(st.heldLeases))
	for l, h := range st.heldLeases {
		if !errors.Is(context.Cause(h.ctx), st.cfg.ErrLost) { // a shutdown also cancels h.ctx, but the handler still needs its lease
			leases = append(leases, l)
		}
	}
	st.mu.Unlock()
	if len(leases) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(mongox.WithPriority(ctx), st.renewInterval()) // if the renewal takes longer, the handlers are cancelled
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
		st.cfg.Logger.Warn("mongostore: failed to extend leases", "leases", len(leases), "error", err)
	}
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
		OverdueAfter: min(max(4*time.Duration(st.writeLatency.Load()), minRenewalTimeout), st.renewInterval()/4),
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
		switch {
		case !holding:
		case slices.Contains(lost, l):
			h.cancel(st.cfg.ErrLost)
		case sent.Before(h.renewalSentAt): // a probe has renewed this lease more recently
		case h.expiryTimer.Stop(): // Stop returns false if the timer has just cancelled the job
			h.renewalSentAt = sent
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
