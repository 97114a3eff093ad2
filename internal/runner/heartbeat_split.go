package runner

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

// splitRenewal renews leases in several commands, to isolate the documents that block a shared one.
type splitRenewal[T comparable] struct {
	extend     func(context.Context, []T) error
	leases     []T
	stallAfter time.Duration
	stallTimer *time.Timer // fires when no command has succeeded for stallAfter

	mu      sync.Mutex
	renewed map[T]bool
	lastErr error
}

// renewSeparately renews leases in groups, and then the remaining ones alone. latency is that of a small write.
//
// The shared command may only be slow, and may yet finish first. So cancelShared is called only when half of the
// leases are renewed and the others make no progress.
func (st *runState[T]) renewSeparately(ctx context.Context, leases []T, latency time.Duration, cancelShared func()) {
	r := &splitRenewal[T]{extend: st.extendLeases, leases: leases, stallAfter: max(2*latency, minRenewalTimeout), renewed: map[T]bool{}}
	groupsCtx, cancelGroups := context.WithCancel(ctx)
	freeConnections := func() {
		cancelGroups()
		if 2*len(r.remaining()) <= len(leases) {
			cancelShared()
		}
	}
	r.stallTimer = time.AfterFunc(r.stallAfter, freeConnections)
	defer r.stallTimer.Stop()

	var groups sync.WaitGroup
	groups.Go(func() {
		defer cancelGroups()
		all := rowsAndColumns(leases)
		RunConcurrently(len(all), func(i int) { r.renew(groupsCtx, all[i]) })
	})
	deadline, _ := ctx.Deadline()
	wait.For(groupsCtx, time.Until(deadline)/2-latency) // leaves time for the rest, because every group may be blocked
	r.renewRemainingAlone(ctx, min(time.Until(deadline), st.renewInterval()/2)/2)
	freeConnections()
	groups.Wait()
	if n := len(r.remaining()); n > 0 && !errors.Is(ctx.Err(), context.Canceled) {
		st.cfg.Logger.Warn("mongostore: failed to extend leases", "leases", n, "error", r.lastErr)
	}
}

// rowsAndColumns arranges items in a square. Two items never share both a row and a column, so one locked document
// cannot block both groups of another. It returns nothing if the groups would not save commands.
func rowsAndColumns[T any](items []T) [][]T {
	width := int(math.Ceil(math.Sqrt(float64(len(items)))))
	if len(items) <= 4*width {
		return nil
	}
	columns := make([][]T, width)
	for i, item := range items {
		columns[i%width] = append(columns[i%width], item)
	}
	return append(slices.Collect(slices.Chunk(items, width)), columns...)
}

// renewRemainingAlone frees a call's slot early, so that all calls start within the given time even if some hang.
func (r *splitRenewal[T]) renewRemainingAlone(ctx context.Context, startWithin time.Duration) {
	leases := r.remaining()
	rounds := (len(leases) + maxConcurrentCalls - 1) / maxConcurrentCalls
	var calls sync.WaitGroup
	RunConcurrently(len(leases), func(i int) {
		slot, release := context.WithTimeout(ctx, startWithin/time.Duration(rounds))
		calls.Go(func() {
			defer release()
			r.renew(ctx, leases[i:i+1])
		})
		<-slot.Done()
	})
	calls.Wait()
}

func (r *splitRenewal[T]) renew(ctx context.Context, leases []T) {
	if leases = r.withoutRenewed(leases); len(leases) == 0 {
		return
	}
	err := unlessNothingSent(r.extend(ctx, leases))
	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil {
		r.lastErr = err
		return
	}
	r.stallTimer.Reset(r.stallAfter)
	for _, l := range leases {
		r.renewed[l] = true
	}
}

func (r *splitRenewal[T]) remaining() []T { return r.withoutRenewed(r.leases) }

func (r *splitRenewal[T]) withoutRenewed(leases []T) []T {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(leases), func(l T) bool { return r.renewed[l] })
}
