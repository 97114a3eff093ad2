package runner

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// splitRenewal renews leases in several commands, so that a document that blocks one command does not hold up all leases.
type splitRenewal[T comparable] struct {
	extend     func(context.Context, []T) error
	onProgress func(renewed int)
	leases     []T

	mu      sync.Mutex
	renewed map[T]bool
	lastErr error
}

// renewSeparately renews leases in groups, and then each remaining lease in its own command. latency is the current
// duration of a small write.
//
// cancelShared cancels the original command for all leases. That command may only be slow and still finish first, so it
// is cancelled only when half of the leases are renewed and the others make no progress. Behind a router it is cancelled as soon as
// half are renewed: groups are not used there, and the commands for single leases need every connection.
func (st *activeRunner[T]) renewSeparately(ctx context.Context, leases []T, latency time.Duration, cancelShared func()) {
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
	case <-time.After(max(time.Until(deadline)/2-3*latency, latency/16)): // all groups may be blocked; leave time for single renewals
	}
	r.renewRemainingAlone(ctx, min(time.Until(deadline), st.renewInterval()/2)/2)
	cancelSharedIfHalfRenewed()
	<-groupsEnded
	if n := len(r.remaining()); n > 0 && !errors.Is(ctx.Err(), context.Canceled) {
		st.rateLimitedLog.Warn("mongostore: failed to extend leases", "leases", n, "error", r.lastErr)
	}
}

// renewInGroups renews the leases with one command for each group from rowsAndColumns. It gives up when no group has
// succeeded for stallAfter, because each blocked command holds a connection.
func (r *splitRenewal[T]) renewInGroups(ctx context.Context, stallAfter time.Duration) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stall := time.AfterFunc(stallAfter, cancel)
	defer stall.Stop()
	groups := rowsAndColumns(r.leases)
	wait.RunConcurrently(len(groups), func(i int) {
		if r.renew(ctx, groups[i]) {
			stall.Reset(stallAfter)
		}
	})
}

// rowsAndColumns arranges items in a square and returns its rows and columns as groups. Two items share at most one group, so a
// locked document cannot block both groups of another item. The result is nil if groups would save no commands.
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

// renewRemainingAlone sends one command for each lease that is not yet renewed. All commands start within startWithin,
// even if some hang: a command that outlasts its share of that time no longer counts toward wait.MaxConcurrentCalls.
func (r *splitRenewal[T]) renewRemainingAlone(ctx context.Context, startWithin time.Duration) {
	leases := r.remaining()
	rounds := (len(leases) + wait.MaxConcurrentCalls - 1) / wait.MaxConcurrentCalls
	var calls sync.WaitGroup
	wait.RunConcurrently(len(leases), func(i int) {
		slot, release := context.WithTimeout(ctx, startWithin/time.Duration(rounds))
		calls.Go(func() {
			defer release()
			r.renew(ctx, leases[i:i+1])
		})
		<-slot.Done()
	})
	calls.Wait()
}

// renew extends those of the given leases that are not yet renewed. It returns false if there are none, or if the command fails.
func (r *splitRenewal[T]) renew(ctx context.Context, leases []T) bool {
	leases = r.withoutRenewed(leases)
	if len(leases) == 0 {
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
