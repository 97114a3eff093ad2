package runner

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"
)

// splitRenewal renews leases in several commands, to isolate the documents that block a shared one.
type splitRenewal[T comparable] struct {
	extend     func(context.Context, []T) error
	onProgress func(renewed int)
	leases     []T

	mu      sync.Mutex
	renewed map[T]bool
	lastErr error
}

// renewSeparately renews leases in groups, and then the remaining ones alone. latency is that of a small write.
//
// The shared command may only be slow, and may yet finish first. So cancelShared is called only when half of the
// leases are renewed and the others make no progress. Behind a router the first condition suffices, because there
// are no groups, and the single commands need every connection.
func (st *runState[T]) renewSeparately(ctx context.Context, leases []T, latency time.Duration, cancelShared func()) {
	r := &splitRenewal[T]{extend: st.extendLeases, leases: leases, renewed: map[T]bool{}}
	cancelSharedIfHalfRenewed := func() {
		if 2*len(r.remaining()) <= len(leases) {
			cancelShared()
		}
	}
	stallAfter := max(2*latency, minRenewalTimeout)
	stall := time.AfterFunc(stallAfter, cancelSharedIfHalfRenewed)
	defer stall.Stop()
	r.onProgress = func(renewed int) {
		stall.Reset(stallAfter)
		if st.source.IsSharded() && 2*renewed >= len(leases) {
			cancelShared()
		}
	}

	groupsEnded := make(chan struct{})
	go func() {
		defer close(groupsEnded)
		if !st.source.IsSharded() { // an unavailable shard would block every group
			r.renewInGroups(ctx, stallAfter)
		}
	}()
	deadline, _ := ctx.Deadline()
	select {
	case <-groupsEnded:
	case <-time.After(max(time.Until(deadline)/2-3*latency, latency/16)): // every group may be blocked, so leave time for the rest
	}
	r.renewRemainingAlone(ctx, min(time.Until(deadline), st.renewInterval()/2)/2)
	cancelSharedIfHalfRenewed()
	<-groupsEnded
	if n := len(r.remaining()); n > 0 && !errors.Is(ctx.Err(), context.Canceled) {
		st.cfg.Logger.Warn("mongostore: failed to extend leases", "leases", n, "error", r.lastErr)
	}
}

// renewInGroups gives up when no group has succeeded for stallAfter, because each blocked group holds a connection.
func (r *splitRenewal[T]) renewInGroups(ctx context.Context, stallAfter time.Duration) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stall := time.AfterFunc(stallAfter, cancel)
	defer stall.Stop()
	groups := rowsAndColumns(r.leases)
	RunConcurrently(len(groups), func(i int) {
		if r.renew(ctx, groups[i]) {
			stall.Reset(stallAfter)
		}
	})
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

// renew reports whether it has renewed a lease.
func (r *splitRenewal[T]) renew(ctx context.Context, leases []T) bool {
	if leases = r.withoutRenewed(leases); len(leases) == 0 {
		return false
	}
	err := unlessNothingSent(r.extend(ctx, leases))
	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil {
		r.lastErr = err
		return false
	}
	for _, l := range leases {
		r.renewed[l] = true
	}
	r.onProgress(len(r.renewed))
	return true
}

func (r *splitRenewal[T]) remaining() []T { return r.withoutRenewed(r.leases) }

func (r *splitRenewal[T]) withoutRenewed(leases []T) []T {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(leases), func(l T) bool { return r.renewed[l] })
}
