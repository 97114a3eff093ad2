package sequence

import (
	"context"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// spareReserver replaces most counter increments, which wait for the journal, with reads. It allocates spare
// numbers beyond those requested. If a later read finds the counter unchanged, no other process has allocated
// since, so the spares are still the highest numbers and may be used. Only a standalone is trusted with that
// read, because a deposed primary could return a stale counter. The Allocator serializes the calls.
type spareReserver struct {
	source           Source
	sparesToReserve  int64 // spare numbers per reservation; 0 disables reserving
	sparesByCounter  [2]spareRange
	highestAllocated Counts // the highest numbers allocated so far, to detect a lost counter

	// An increment by another process wastes the spares, so they are reserved only after requiredStreak
	// increments in a row saw no other process. Each waste doubles requiredStreak, or halves it if spares had
	// served more requests than the doubled value. No fixed threshold suits both rare and heavy contention.
	uncontendedStreak, requiredStreak, requestsServedFromSpares int
}

// spareRange is the range of spare numbers reserved from one counter.
type spareRange struct {
	nextUnused         int64
	lastWrittenCounter Counter // the counter after our last increment; zero if unknown
}

const (
	spareNumbersPerReservation   = 100
	maxRequiredUncontendedStreak = 1024
)

func newSpareReserver(source Source, blockSize int) *spareReserver {
	r := &spareReserver{source: source, requiredStreak: 1}
	if blockSize == 1 { // with a larger block, the Allocator itself preallocates numbers
		r.sparesToReserve = spareNumbersPerReservation
	}
	return r
}

// allocate takes count[i] numbers from each counter i and returns the last number of each range. The numbers
// exceed above[i] and every number allocated before, even if the counter's document was lost.
func (r *spareReserver) allocate(ctx context.Context, count, above Counts) (got incrementResult) {
	if r.hasEnoughSpares(count, above) {
		unchanged, err := r.areCountersUnchanged(ctx, count)
		if unchanged {
			return r.takeSpares(count)
		}
		if err == nil {
			r.recordWastedSpares()
		}
	}
	spares := int64(0)
	if r.sparesToReserve > 0 && r.uncontendedStreak >= r.requiredStreak {
		if r.source.Standalone(ctx) {
			spares = r.sparesToReserve
		} else {
			r.uncontendedStreak, r.requiredStreak = 0, maxRequiredUncontendedStreak // postpone the next topology check
		}
	}
	before := r.sparesByCounter
	var wg sync.WaitGroup
	for counter, n := range count {
		if n > 0 {
			wg.Go(func() {
				got.lastAllocated[counter], got.errsByCounter[counter] = r.incrementCounter(ctx, counter, n, spares, above[counter])
			})
		}
	}
	wg.Wait()
	r.uncontendedStreak++
	for counter, n := range count {
		if n > 0 && (got.errsByCounter[counter] != nil || got.lastAllocated[counter]-n != before[counter].lastWrittenCounter.Last) {
			r.uncontendedStreak = 0
		}
	}
	return got
}

func (r *spareReserver) takeSpares(count Counts) (got incrementResult) {
	r.requestsServedFromSpares++
	for counter, n := range count {
		r.sparesByCounter[counter].nextUnused += n
		got.lastAllocated[counter] = r.sparesByCounter[counter].nextUnused - 1
	}
	return got
}

// recordWastedSpares adjusts requiredStreak after another process has invalidated the spare numbers.
func (r *spareReserver) recordWastedSpares() {
	if r.requiredStreak *= 2; r.requestsServedFromSpares > r.requiredStreak {
		r.requiredStreak /= 4
	}
	r.requiredStreak = min(max(r.requiredStreak, 1), maxRequiredUncontendedStreak)
	r.uncontendedStreak, r.requestsServedFromSpares = 0, 0
}

func (r *spareReserver) hasEnoughSpares(count, above Counts) bool {
	for counter, n := range count {
		if b := r.sparesByCounter[counter]; n > 0 && (b.nextUnused+n-1 > b.lastWrittenCounter.Last || b.nextUnused <= above[counter]) {
			return false
		}
	}
	return true
}

// incrementCounter allocates count+spares numbers from one counter, and keeps the spares for later requests.
// It returns the last of the count numbers.
func (r *spareReserver) incrementCounter(ctx context.Context, counter int, count, spares, above int64) (last int64, err error) {
	b := spareRange{}
	if spares > 0 {
		b.lastWrittenCounter.ReservationID = bson.NewObjectID()
	}
	b.lastWrittenCounter.Last, err = r.source.Increment(ctx, counter, count+spares, max(above, r.highestAllocated[counter]), b.lastWrittenCounter.ReservationID)
	if err != nil {
		r.sparesByCounter[counter] = spareRange{}
		return 0, err
	}
	r.highestAllocated[counter] = b.lastWrittenCounter.Last
	b.nextUnused = b.lastWrittenCounter.Last - spares + 1
	r.sparesByCounter[counter] = b
	return b.nextUnused - 1, nil
}

// areCountersUnchanged reports whether the requested counters are still as our last increment left them.
func (r *spareReserver) areCountersUnchanged(ctx context.Context, count Counts) (bool, error) {
	counters, err := r.source.Read(ctx, count)
	if err != nil || counters == nil {
		return false, err
	}
	for counter, n := range count {
		if n > 0 && counters[counter] != r.sparesByCounter[counter].lastWrittenCounter {
			return false, nil
		}
	}
	return true, nil
}
