package runner

import (
	"context"
	"errors"
	"slices"
	"time"
)

// heartbeat renews what is held, four times in the life of a lease.
func (st *stage[T]) heartbeat(ctx context.Context) {
	tick := time.NewTicker(st.renewEvery())
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			st.renew(ctx)
		case <-st.late:
			st.renew(ctx)
		}
	}
}

func (st *stage[T]) renewEvery() time.Duration { return max(st.cfg.LeaseFor/4, time.Millisecond) }

func (st *stage[T]) renew(ctx context.Context) {
	st.mu.Lock()
	leases := make([]T, 0, len(st.held))
	for l, h := range st.held {
		if !errors.Is(context.Cause(h.ctx), st.cfg.Lost) { // a handler that a stop has cut off is waited for
			leases = append(leases, l)
		}
	}
	st.mu.Unlock()
	if len(leases) == 0 {
		return
	}
	if st.extend(ctx, leases) == nil {
		return
	}
	errs := make([]error, len(leases)) // one reply may be lost, or a transaction of the user's hold up one of them
	SideBySide(len(leases), func(i int) { errs[i] = st.extend(ctx, leases[i:i+1]) })
	if errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil }); len(errs) > 0 {
		st.cfg.Logger.Warn("mongostore: leases could not be extended", "leases", len(errs), "error", errs[0])
	}
}

// extend renews some leases, and trusts them for longer or not at all. It leaves time for a second try
// before they are given up.
func (st *stage[T]) extend(ctx context.Context, leases []T) error {
	ctx, cancel := context.WithTimeout(ctx, st.cfg.LeaseFor/8)
	defer cancel()
	sent := time.Now()
	lost, err := st.source.Extend(ctx, leases)
	if err != nil {
		return err
	}
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, l := range leases {
		h, holding := st.held[l]
		switch {
		case !holding:
		case slices.Contains(lost, l):
			h.cancel(st.cfg.Lost)
		case h.distrust.Stop(): // else it has just been given up
			h.distrust.Reset(st.cfg.LeaseFor/2 - time.Since(sent))
		}
	}
	return nil
}
