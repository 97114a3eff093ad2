// Package sequence allocates the increasing sequence numbers that order events and spawns (requests to start a child execution).
// Each kind has a counter in MongoDB. Concurrent callers of an [Allocator] share one write to a counter:
//
//	first, err := allocator.Allocate(ctx, sequence.Counts{numEvents, numSpawns}, highestUsed)
//
// A [RangeAllocator] instead reserves a range of numbers for each execution, so that most commits need no write to a counter.
package sequence

import (
	"cmp"
	"context"
	"math"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/wait"
)

// Counts holds one value for each of the two counters: events and spawns.
type Counts [2]int64

// Source stores the sequence counters on the server.
type Source interface {
	// Increment allocates n numbers from a counter and returns the highest. All exceed mustExceed.
	// A non-zero reservation is stored as Counter.ReservationID, so that the caller can recognize its own
	// write later.
	Increment(ctx context.Context, counter int, n, mustExceed int64, reservation bson.ObjectID) (last int64, err error)
	// Read returns the stored state of the event and spawn counters. It may skip counter i if wanted[i] is
	// zero. It returns nil if the server cannot guarantee an up-to-date answer.
	Read(ctx context.Context, wanted Counts) (*[2]Counter, error)
	// IsOutcomeUnknown reports whether an increment that failed with err may have been applied.
	IsOutcomeUnknown(err error) bool
	// Standalone reports whether the server is a standalone, whose reads are never stale.
	Standalone(ctx context.Context) bool
}

// Counter is the stored state of a counter. A process that takes numbers in advance writes a random ReservationID, by which it can
// later check that no other process has written to the counter since. Comparing Last would not be enough: after a restore from a
// backup, other processes can bring the counter to the same value again.
type Counter struct {
	Last          int64
	ReservationID bson.ObjectID
}

type incrementResult struct {
	lastAllocated            Counts
	eventAndSpawnCounterErrs [2]error
}

// Allocator allocates ranges of sequence numbers by incrementing counters on the server. It sends one
// increment at a time; callers that arrive meanwhile share the next increment. It is safe for concurrent use.
type Allocator struct {
	incrementCounters func(ctx context.Context, count, mustExceed Counts) incrementResult
	isOutcomeUnknown  func(error) bool // reports whether a failed increment may have been applied
	blockSize         int64

	mu                                        sync.Mutex
	nextPreallocatedSeqs, lastPreallocatedSeq Counts                  // the unused range of each counter's preallocated block
	queuedBatch                               *allocationRequestBatch // callers that wait for the next increment, which is sent when the current one returns
	expectsBurst                              bool                    // the latest increment was shared, so more callers are likely
	idleCh                                    chan struct{}           // closed when the last increment returns; nil while idle
}

// allocationRequestBatch is a group of Allocate calls that share one counter increment.
type allocationRequestBatch struct {
	totalRequested           Counts
	highestSeqsInUse         Counts // the allocated numbers must exceed these values
	waitingCallers           int
	done                     chan struct{}
	incrementCtx             context.Context // detached from the callers' contexts
	cancelIncrement          context.CancelFunc
	firstAllocated           Counts
	eventAndSpawnCounterErrs [2]error
}

// New returns an Allocator that takes numbers from the server in blocks of at least the given size. Later
// callers get the rest of a block without a round trip. With a block size of 1, no numbers are left over.
func New(source Source, block int) *Allocator {
	return &Allocator{incrementCounters: newSequenceNumberPrefetcher(source, block).allocate, isOutcomeUnknown: source.IsOutcomeUnknown, blockSize: int64(block)}
}

// pendingAllocation records the progress of one Allocate call: the sequence numbers that the call already has,
// and the pending counter increment that will supply the rest.
type pendingAllocation struct {
	requested, firstAllocated, offsetInBatch Counts
	batch                                    *allocationRequestBatch // nil if preallocated numbers served the whole request
	mustSendIncrement                        bool                    // no increment was in flight, so this caller sends the increment itself
}

// Allocate takes consecutive sequence numbers from each counter, and returns the first number of each range.
// Counter i supplies count[i] numbers, all greater than mustExceed[i].
func (a *Allocator) Allocate(ctx context.Context, count, mustExceed Counts) (Counts, error) {
	return a.awaitNumbers(ctx, a.enqueueRequest(ctx, count, mustExceed))
}

// enqueueRequest starts allocating sequence numbers; pass the result to awaitNumbers. It uses numbers left
// over from an earlier counter increment if it can, and otherwise joins the next increment.
func (a *Allocator) enqueueRequest(ctx context.Context, count, mustExceed Counts) pendingAllocation {
	a.mu.Lock()
	defer a.mu.Unlock()
	t := pendingAllocation{requested: count}
	want := Counts{}
	for counter, n := range count {
		if n > 0 && !a.tryTakePreallocatedNumbers(counter, n, mustExceed[counter], &t) {
			want[counter] = n
		}
	}
	if want == (Counts{}) {
		return t
	}
	b := a.queuedBatch
	if b == nil {
		b = &allocationRequestBatch{done: make(chan struct{})}
	}
	idle := a.idleCh == nil
	if idle {
		a.idleCh = make(chan struct{})
	}
	t.mustSendIncrement = idle && !a.expectsBurst
	if !t.mustSendIncrement {
		a.queuedBatch = b
	}
	if idle && a.expectsBurst {
		go a.incrementForQueuedBatches(context.WithoutCancel(ctx))
	}
	t.batch = b
	t.offsetInBatch = b.totalRequested
	for counter, n := range want {
		b.totalRequested[counter] += n
		if n > 0 {
			b.highestSeqsInUse[counter] = max(b.highestSeqsInUse[counter], mustExceed[counter])
		}
	}
	b.waitingCallers++
	return t
}

// tryTakePreallocatedNumbers tries to take n sequence numbers from those left over from an earlier counter
// increment. It returns false if too few are left, or if they do not all exceed mustExceed.
func (a *Allocator) tryTakePreallocatedNumbers(counter int, n, mustExceed int64, destination *pendingAllocation) bool {
	// An execution's sequence numbers must increase, so discard the leftover numbers if the caller has already used one at least as high.
	if a.nextPreallocatedSeqs[counter] <= mustExceed {
		a.nextPreallocatedSeqs[counter] = 0
		a.lastPreallocatedSeq[counter] = -1
	}
	if a.nextPreallocatedSeqs[counter] == 0 || a.lastPreallocatedSeq[counter]-a.nextPreallocatedSeqs[counter]+1 < n {
		return false
	}
	destination.firstAllocated[counter] = a.nextPreallocatedSeqs[counter]
	a.nextPreallocatedSeqs[counter] += n
	return true
}

// awaitNumbers waits for the sequence numbers that enqueueRequest asked for, and returns the first event
// number and the first spawn number. If ctx ends first, any numbers allocated for the request stay unused.
func (a *Allocator) awaitNumbers(ctx context.Context, ticket pendingAllocation) (Counts, error) {
	if ticket.batch == nil {
		return ticket.firstAllocated, nil
	}
	if ticket.mustSendIncrement {
		a.incrementOnCallerGoroutine(ctx, ticket.batch)
	}
	select {
	case <-ticket.batch.done:
	case <-ctx.Done():
		a.removeCallerFromBatch(ticket.batch)
		return Counts{}, ctx.Err()
	}
	for counter, n := range ticket.requested {
		if n == 0 || ticket.firstAllocated[counter] != 0 {
			continue
		}
		if err := ticket.batch.eventAndSpawnCounterErrs[counter]; err != nil {
			return Counts{}, cmp.Or(ctx.Err(), err)
		}
		ticket.firstAllocated[counter] = ticket.batch.firstAllocated[counter] + ticket.offsetInBatch[counter]
	}
	return ticket.firstAllocated, nil
}

// removeCallerFromBatch is called when a caller stops waiting for numbers. The last to leave cancels the increment.
func (a *Allocator) removeCallerFromBatch(batch *allocationRequestBatch) {
	a.mu.Lock()
	defer a.mu.Unlock()
	batch.waitingCallers--
	if batch.waitingCallers == 0 && batch.cancelIncrement != nil {
		batch.cancelIncrement()
	}
}

// incrementOnCallerGoroutine increments the counters for a caller that found the Allocator idle. It runs on that caller's
// goroutine, and starts a new goroutine for any callers that have arrived in the meantime.
func (a *Allocator) incrementOnCallerGoroutine(ctx context.Context, batch *allocationRequestBatch) {
	detached := context.WithoutCancel(ctx) // increments for queued Allocate calls use it too, so drop this call's deadline
	defer func() {                         // serve the waiting callers even if the increment panics in a user's driver hook
		if !a.markIdleIfNoneQueued() {
			go a.incrementForQueuedBatches(detached)
		}
	}()
	batch.incrementCtx, batch.cancelIncrement = context.WithCancel(detached)
	defer context.AfterFunc(ctx, batch.cancelIncrement)()
	a.incrementForBatch(batch)
}

// incrementForQueuedBatches sends one increment after another, until no caller is waiting.
func (a *Allocator) incrementForQueuedBatches(ctx context.Context) {
	for !a.markIdleIfNoneQueued() {
		wait.ForBurst(a.queuedCallers, math.MaxInt)
		if batch := a.takeQueuedBatch(ctx); batch != nil {
			a.incrementForBatch(batch)
		}
	}
}

func (a *Allocator) queuedCallers() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.queuedBatch.waitingCallers
}

// markIdleIfNoneQueued marks the Allocator idle and returns true, unless a caller waits for the next increment.
func (a *Allocator) markIdleIfNoneQueued() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.queuedBatch != nil && a.queuedBatch.waitingCallers > 0 {
		return false
	}
	close(a.idleCh)
	a.queuedBatch = nil
	a.idleCh = nil
	return true
}

// takeQueuedBatch dequeues the callers that wait for the next increment. It returns nil if all have left.
func (a *Allocator) takeQueuedBatch(ctx context.Context) *allocationRequestBatch {
	a.mu.Lock()
	defer a.mu.Unlock()
	b := a.queuedBatch
	a.queuedBatch = nil
	a.expectsBurst = b.waitingCallers > 1
	if b.waitingCallers == 0 {
		return nil
	}
	b.incrementCtx, b.cancelIncrement = context.WithCancel(ctx)
	return b
}

func (a *Allocator) incrementForBatch(batch *allocationRequestBatch) {
	defer close(batch.done)
	defer batch.cancelIncrement()
	var size Counts
	for counter, n := range batch.totalRequested {
		if n > 0 {
			size[counter] = max(n, a.blockSize)
		}
	}
	got := a.incrementCounters(batch.incrementCtx, size, batch.highestSeqsInUse)
	var again Counts
	for counter, err := range got.eventAndSpawnCounterErrs {
		if err != nil && a.isOutcomeUnknown(err) && batch.incrementCtx.Err() == nil {
			again[counter] = size[counter] // retrying is safe: at worst it leaves a gap in the numbers
		}
	}
	if again != (Counts{}) {
		second := a.incrementCounters(batch.incrementCtx, again, batch.highestSeqsInUse)
		for counter, n := range again {
			if n > 0 {
				got.lastAllocated[counter] = second.lastAllocated[counter]
				got.eventAndSpawnCounterErrs[counter] = second.eventAndSpawnCounterErrs[counter]
			}
		}
	}
	a.distributeNumbers(batch, size, got)
}

// distributeNumbers divides the numbers from a counter increment. The waiting callers get as many as they
// requested, and the rest are kept for later callers.
func (a *Allocator) distributeNumbers(batch *allocationRequestBatch, size Counts, got incrementResult) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for counter, n := range size {
		batch.eventAndSpawnCounterErrs[counter] = got.eventAndSpawnCounterErrs[counter]
		if n == 0 || got.eventAndSpawnCounterErrs[counter] != nil {
			continue
		}
		batch.firstAllocated[counter] = got.lastAllocated[counter] - n + 1
		if a.blockSize > 1 && n > batch.totalRequested[counter] {
			a.nextPreallocatedSeqs[counter] = batch.firstAllocated[counter] + batch.totalRequested[counter]
			a.lastPreallocatedSeq[counter] = got.lastAllocated[counter]
		}
	}
}

// WaitIdle waits until no increment is in flight. It returns ctx's error if ctx ends first.
func (a *Allocator) WaitIdle(ctx context.Context) error {
	a.mu.Lock()
	idle := a.idleCh
	a.mu.Unlock()
	if idle == nil {
		return nil
	}
	select {
	case <-idle:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
