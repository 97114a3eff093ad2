package sequence

import (
	"context"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// reserve replaces most increments, which wait for the journal, with reads. It allocates more numbers than
// requested. If a later read finds the counter unchanged, no other process has allocated since, so the
// spare numbers are still the highest. Only a standalone is trusted with that read, because a deposed
// primary could return a stale counter. The Allocator serializes the calls.
type reserve struct {
	source           Source
	spareCount       int64    // spare numbers per reservation; 0 disables reserving
	reserved         [2]block // indexed by counter
	highestAllocated Counts   // the highest numbers allocated so far, to detect a lost counter

	// Another process's increment wastes a reservation, so reserving starts only when uncontendedRun reaches
	// requiredRun. That threshold doubles after each wasted reservation, and halves if the reservation had
	// more hits than the doubled threshold. No fixed threshold is as cheap under both rare and heavy contention.
	uncontendedRun, requiredRun, reservationHits int
}

// block is the range of numbers reserved from one counter.
type block struct {
	next        int64   // the first unused number
	lastWritten Counter // the counter after our last increment; zero if unknown
}

const (
	sparesPerReservation = 100
	maxRequiredRun       = 1024
)

func newReserve(source Source, block int) *reserve {
	r := &reserve{source: source, requiredRun: 1}
	if block == 1 { // with a larger block, the Allocator itself reserves numbers
		r.spareCount = sparesPerReservation
	}
	return r
}

// take allocates count numbers from each counter and returns the last ones. They exceed above and every
// number allocated before, even if a counter was lost.
func (r *reserve) take(ctx context.Context, count, above Counts) (got incrementResult) {
	if r.hasEnough(count, above) {
		unchanged, err := r.isUnchanged(ctx, count)
		if unchanged {
			return r.takeReserved(count)
		}
		if err == nil {
			r.recordMiss()
		}
	}
	ahead := int64(0)
	if r.spareCount > 0 && r.uncontendedRun >= r.requiredRun {
		if r.source.Standalone(ctx) {
			ahead = r.spareCount
		} else {
			r.uncontendedRun, r.requiredRun = 0, maxRequiredRun // postpone the next topology check
		}
	}
	before := r.reserved
	var wg sync.WaitGroup
	for kind, n := range count {
		if n > 0 {
			wg.Go(func() { got.last[kind], got.errs[kind] = r.increment(ctx, kind, n, ahead, above[kind]) })
		}
	}
	wg.Wait()
	r.uncontendedRun++
	for kind, n := range count {
		if n > 0 && (got.errs[kind] != nil || got.last[kind]-n != before[kind].lastWritten.Last) {
			r.uncontendedRun = 0
		}
	}
	return got
}

func (r *reserve) takeReserved(count Counts) (got incrementResult) {
	r.reservationHits++
	for kind, n := range count {
		r.reserved[kind].next += n
		got.last[kind] = r.reserved[kind].next - 1
	}
	return got
}

// recordMiss adjusts requiredRun after another process has invalidated a reservation.
func (r *reserve) recordMiss() {
	if r.requiredRun *= 2; r.reservationHits > r.requiredRun {
		r.requiredRun /= 4
	}
	r.requiredRun = min(max(r.requiredRun, 1), maxRequiredRun)
	r.uncontendedRun, r.reservationHits = 0, 0
}

// hasEnough reports whether the reserved numbers can serve the whole request.
func (r *reserve) hasEnough(count, above Counts) bool {
	for kind, n := range count {
		if b := r.reserved[kind]; n > 0 && (b.next+n-1 > b.lastWritten.Last || b.next <= above[kind]) {
			return false
		}
	}
	return true
}

// increment allocates count+ahead numbers from one counter and keeps the last ahead of them in reserve.
func (r *reserve) increment(ctx context.Context, kind int, count, ahead, above int64) (last int64, err error) {
	b := block{}
	if ahead > 0 {
		b.lastWritten.ReservationID = bson.NewObjectID()
	}
	b.lastWritten.Last, err = r.source.Increment(ctx, kind, count+ahead, max(above, r.highestAllocated[kind]), b.lastWritten.ReservationID)
	if err != nil {
		r.reserved[kind] = block{}
		return 0, err
	}
	r.highestAllocated[kind] = b.lastWritten.Last
	b.next = b.lastWritten.Last - ahead + 1
	r.reserved[kind] = b
	return b.next - 1, nil
}

// isUnchanged reports whether the requested counters are still as our last increment left them.
func (r *reserve) isUnchanged(ctx context.Context, count Counts) (bool, error) {
	counters, err := r.source.Read(ctx, count)
	if err != nil || counters == nil {
		return false, err
	}
	for kind, n := range count {
		if n > 0 && counters[kind] != r.reserved[kind].lastWritten {
			return false, nil
		}
	}
	return true, nil
}
