package sequence

import (
	"context"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// reservingSeqSource speeds up the allocation of sequence numbers by replacing most counter writes with
// reads. A write waits for MongoDB's journal, and a read does not.
//
// A write can take more numbers than were requested. Later requests use these spare numbers once a read
// confirms that the counter is unchanged. If another process has taken higher numbers meanwhile, the spares
// are discarded, because they would be out of order.
//
// Spares are used only on a standalone server, because in a replica set the read could be stale. The
// Allocator never calls a reservingSeqSource concurrently.
type reservingSeqSource struct {
	source           Source
	sparesToReserve  int64 // how many numbers an increment takes in advance for later requests; 0 disables this
	sparesByCounter  [2]spareNumberRange
	highestAllocated Counts // keeps numbers increasing even if a counter's document is lost

	// Reserving spares is wasteful while other processes use the counter, because each of their increments makes the spares useless.
	// So spares are reserved only after a streak of increments with no other process in between. These fields hold the length of the
	// current streak, the required length, and the number of requests served from spares. adjustThresholdAfterLostReservation adapts
	// the required length.
	consecutiveUncontendedIncrements, uncontendedIncrementsBeforeReserving, requestsServedFromSpares int
}

// spareNumberRange holds the numbers that were taken from one counter in advance, for later requests.
type spareNumberRange struct {
	nextUnused         int64
	lastWrittenCounter Counter // the counter after our last increment; zero if unknown
}

const (
	spareNumbersPerReservation     = 100
	maxWriteStreakNeededToPrefetch = 1024
)

func newSequenceNumberPrefetcher(source Source, blockSize int) *reservingSeqSource {
	r := &reservingSeqSource{source: source, uncontendedIncrementsBeforeReserving: 1}
	if blockSize == 1 { // reserve extra numbers only if the Allocator does not already take them in blocks
		r.sparesToReserve = spareNumbersPerReservation
	}
	return r
}

// allocate takes count[i] sequence numbers from each counter i, and returns the last number of each range.
func (r *reservingSeqSource) allocate(ctx context.Context, count, mustExceed Counts) (got incrementResult) {
	if r.hasEnoughSpareNumbers(count, mustExceed) {
		unchanged, err := r.areCountersUnchanged(ctx, count)
		if unchanged {
			return r.takeSpareNumbers(count)
		}
		if err == nil {
			r.adjustThresholdAfterLostReservation()
		}
	}
	spares := int64(0)
	if r.sparesToReserve > 0 && r.consecutiveUncontendedIncrements >= r.uncontendedIncrementsBeforeReserving {
		if r.source.Standalone(ctx) {
			spares = r.sparesToReserve
		} else {
			// The server is not known to be a standalone. Using spare numbers requires reading the counter,
			// and a replica set read could be stale. Reserve none, and do not check the server again soon.
			r.consecutiveUncontendedIncrements = 0
			r.uncontendedIncrementsBeforeReserving = maxWriteStreakNeededToPrefetch
		}
	}
	before := r.sparesByCounter
	var wg sync.WaitGroup
	for counter, n := range count {
		if n > 0 {
			wg.Go(func() {
				got.lastAllocated[counter], got.eventAndSpawnCounterErrs[counter] = r.incrementCounter(ctx, counter, n, spares, mustExceed[counter])
			})
		}
	}
	wg.Wait()
	r.consecutiveUncontendedIncrements++
	for counter, n := range count {
		if n > 0 && (got.eventAndSpawnCounterErrs[counter] != nil || got.lastAllocated[counter]-n != before[counter].lastWrittenCounter.Last) {
			r.consecutiveUncontendedIncrements = 0
		}
	}
	return got
}

func (r *reservingSeqSource) takeSpareNumbers(count Counts) (got incrementResult) {
	r.requestsServedFromSpares++
	for counter, n := range count {
		r.sparesByCounter[counter].nextUnused += n
		got.lastAllocated[counter] = r.sparesByCounter[counter].nextUnused - 1
	}
	return got
}

// adjustThresholdAfterLostReservation is called when another process has made the spare numbers useless by taking higher ones. It
// sets how many uncontended increments in a row must precede the next reservation. That threshold normally doubles. It halves
// instead if the spares were worthwhile, which means that they served more requests than twice the threshold.
func (r *reservingSeqSource) adjustThresholdAfterLostReservation() {
	r.uncontendedIncrementsBeforeReserving *= 2
	if r.requestsServedFromSpares > r.uncontendedIncrementsBeforeReserving {
		r.uncontendedIncrementsBeforeReserving /= 4
	}
	r.uncontendedIncrementsBeforeReserving = min(max(r.uncontendedIncrementsBeforeReserving, 1), maxWriteStreakNeededToPrefetch)
	r.consecutiveUncontendedIncrements = 0
	r.requestsServedFromSpares = 0
}

func (r *reservingSeqSource) hasEnoughSpareNumbers(count, mustExceed Counts) bool {
	for counter, n := range count {
		if b := r.sparesByCounter[counter]; n > 0 && (b.nextUnused+n-1 > b.lastWrittenCounter.Last || b.nextUnused <= mustExceed[counter]) {
			return false
		}
	}
	return true
}

// incrementCounter takes the caller's numbers from one counter, plus some spare numbers to keep for later
// requests. It returns the highest of the caller's numbers.
func (r *reservingSeqSource) incrementCounter(ctx context.Context, counter int, count, spares, mustExceed int64) (last int64, err error) {
	b := spareNumberRange{}
	if spares > 0 {
		b.lastWrittenCounter.ReservationID = bson.NewObjectID()
	}
	b.lastWrittenCounter.Last, err = r.source.Increment(ctx, counter, count+spares, max(mustExceed, r.highestAllocated[counter]), b.lastWrittenCounter.ReservationID)
	if err != nil {
		r.sparesByCounter[counter] = spareNumberRange{}
		return 0, err
	}
	r.highestAllocated[counter] = b.lastWrittenCounter.Last
	b.nextUnused = b.lastWrittenCounter.Last - spares + 1
	r.sparesByCounter[counter] = b
	return b.nextUnused - 1, nil
}

// areCountersUnchanged reports whether the requested counters are still as our last increment left them.
func (r *reservingSeqSource) areCountersUnchanged(ctx context.Context, count Counts) (bool, error) {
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
