package sequence

import (
	"context"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// reserve takes numbers from the counter documents, and some more than are wanted. The
// next time it only looks: a counter that stands where it was left says that nobody has
// taken numbers since, so those it holds are higher than all that were ever given, as new
// ones would be. A look does not wait for the journal. It is believed of a standalone only:
// of a replica set, who answers may have been replaced without knowing.
//
// The Allocator calls it one at a time.
type reserve struct {
	source Source
	ahead  int64    // how many more than wanted; 0: none, and nobody looks
	held   [2]block // by kind
	taken  Counts   // the highest that was ever taken from the counters, to know when they are lost

	// Reserved numbers are wasted when another process takes numbers first. So there is a
	// reserve only after calm increments in a row met nobody else: needed ones, twice as many
	// after a loss, or half as many if it had served as often before.
	calm, needed, served int
}

// block is what is held of one counter.
type block struct {
	next int64   // not given yet
	left Counter // how the counter was left; zero: not known
}

const (
	reserveAhead = 100
	mostNeeded   = 1024
)

func newReserve(source Source, block int) *reserve {
	r := &reserve{source: source, needed: 1}
	if block == 1 { // else the allocator holds blocks
		r.ahead = reserveAhead
	}
	return r
}

// take gives the last of as many numbers of each kind as are wanted, all above the given
// ones and above all that it gave before, even if a counter was lost.
func (r *reserve) take(ctx context.Context, count, above Counts) (got numbered) {
	if r.holds(count, above) {
		untouched, err := r.untouched(ctx, count)
		if untouched {
			return r.give(count)
		}
		if err == nil {
			r.lost()
		}
	}
	ahead := int64(0)
	if r.ahead > 0 && r.calm >= r.needed {
		if r.source.Standalone(ctx) {
			ahead = r.ahead
		} else {
			r.calm, r.needed = 0, mostNeeded // ask again after many more increments
		}
	}
	before := r.held
	var wg sync.WaitGroup
	for kind, n := range count {
		if n > 0 {
			wg.Go(func() { got.last[kind], got.errs[kind] = r.increment(ctx, kind, n, ahead, above[kind]) })
		}
	}
	wg.Wait()
	r.calm++
	for kind, n := range count {
		if n > 0 && (got.errs[kind] != nil || got.last[kind]-n != before[kind].left.Last) {
			r.calm = 0
		}
	}
	return got
}

// give takes numbers from what is held.
func (r *reserve) give(count Counts) (got numbered) {
	r.served++
	for kind, n := range count {
		r.held[kind].next += n
		got.last[kind] = r.held[kind].next - 1
	}
	return got
}

// lost is called when others have passed a reserve.
func (r *reserve) lost() {
	if r.needed *= 2; r.served > r.needed {
		r.needed /= 4
	}
	r.needed = min(max(r.needed, 1), mostNeeded)
	r.calm, r.served = 0, 0
}

// holds is whether enough is held of all that is wanted.
func (r *reserve) holds(count, above Counts) bool {
	for kind, n := range count {
		if b := r.held[kind]; n > 0 && (b.next+n-1 > b.left.Last || b.next <= above[kind]) {
			return false
		}
	}
	return true
}

// increment moves one counter, and holds what is more than wanted.
func (r *reserve) increment(ctx context.Context, kind int, count, ahead, above int64) (last int64, err error) {
	b := block{}
	if ahead > 0 {
		b.left.Mark = bson.NewObjectID()
	}
	b.left.Last, err = r.source.Increment(ctx, kind, count+ahead, max(above, r.taken[kind]), b.left.Mark)
	if err != nil {
		r.held[kind] = block{}
		return 0, err
	}
	r.taken[kind] = b.left.Last
	b.next = b.left.Last - ahead + 1
	r.held[kind] = b
	return b.next - 1, nil
}

// untouched tells whether the wanted counters stand as they were left.
func (r *reserve) untouched(ctx context.Context, count Counts) (bool, error) {
	counters, err := r.source.Read(ctx, count)
	if err != nil || counters == nil {
		return false, err
	}
	for kind, n := range count {
		if n > 0 && counters[kind] != r.held[kind].left {
			return false, nil
		}
	}
	return true, nil
}
