package runner

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

// renewLeasesLoop renews all held leases every LeaseFor/4 until ctx ends.
func (st *runState[T]) renewLeasesLoop(ctx context.Context) {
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

func (st *runState[T]) renewInterval() time.Duration { return max(st.cfg.LeaseFor/4, time.Millisecond) }

func (st *runState[T]) renewHeldLeases(ctx context.Context) {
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
	timeout := st.cfg.LeaseFor / 8 // leaves as long again for a retry, before the handlers are cancelled
	if st.extendLeases(ctx, leases, timeout) == nil {
		return
	}
	// The bulk renewal failed, perhaps because of a locked document or an unavailable shard. Renew each lease
	// separately. A call gives up its slot early, so that all start in the first half of the time even if some hang.
	errs, rounds := make([]error, len(leases)), (len(leases)+maxConcurrentCalls-1)/maxConcurrentCalls
	var calls sync.WaitGroup
	RunConcurrently(len(leases), func(i int) {
		slot, release := context.WithTimeout(ctx, timeout/2/time.Duration(rounds))
		calls.Go(func() {
			defer release()
			errs[i] = st.extendLeases(ctx, leases[i:i+1], timeout)
		})
		<-slot.Done()
	})
	calls.Wait()
	if errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil }); len(errs) > 0 {
		st.cfg.Logger.Warn("mongostore: failed to extend leases", "leases", len(errs), "error", errs[0])
	}
}

// extendLeases renews leases on the server, and cancels the job of any lease that turns out to be lost.
func (st *runState[T]) extendLeases(ctx context.Context, leases []T, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	sent := time.Now()
	lost, err := st.source.Extend(ctx, leases)
	if err != nil {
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
		case h.expiryTimer.Stop(): // Stop returns false if the timer has just cancelled the job
			h.expiryTimer.Reset(st.cfg.LeaseFor/2 - time.Since(sent))
		}
	}
	return nil
}
