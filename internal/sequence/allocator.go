package sequence

import (
	"cmp"
	"context"
	"sync"
)

// Allocator allocates ranges of sequence numbers and is safe for concurrent use. At most one counter
// increment is in flight. Callers that arrive meanwhile never join it: the next increment serves them as a
// batch. With a block size above 1, most callers get preallocated numbers without a round trip.
type Allocator struct {
	incrementCounters func(ctx context.Context, count, above Counts) incrementResult
	isOutcomeUnknown  func(error) bool // reports whether a failed increment may have been applied
	blockSize         int64

	mu                       sync.Mutex
	nextInBlock, lastInBlock Counts        // the unused range of each counter's preallocated block
	queuedBatch              *callerBatch  // collects new callers; sent when the increment in flight returns
	idleCh                   chan struct{} // closed when the last increment returns; nil while idle
}

// callerBatch is a group of Allocate calls that share one counter increment.
type callerBatch struct {
	totalRequested  Counts
	mustExceed      Counts // the allocated numbers must exceed these values
	waitingCallers  int
	done            chan struct{}
	incrementCtx    context.Context // detached from the callers' contexts
	cancelIncrement context.CancelFunc
	firstAllocated  Counts
	errsByCounter   [2]error
}

// New returns an Allocator that preallocates block numbers per increment, to hand out without a round trip.
// With a block of 1, every batch of callers reads or increments the counters on the server.
func New(source Source, block int) *Allocator {
	return &Allocator{incrementCounters: newSpareReserver(source, block).allocate, isOutcomeUnknown: source.IsOutcomeUnknown, blockSize: int64(block)}
}

// allocationTicket is one Allocate call's position in a batch, or its numbers if they were preallocated.
type allocationTicket struct {
	requested, firstAllocated, offsetInBatch Counts
	batch                                    *callerBatch // nil if preallocated numbers served the whole request
	mustSendBatch                            bool         // no increment was in flight, so this caller sends the increment itself
}

// Allocate allocates count[i] consecutive numbers greater than above[i] from each counter i, and returns the
// first number of each range.
func (a *Allocator) Allocate(ctx context.Context, count, above Counts) (Counts, error) {
	return a.awaitNumbers(ctx, a.enqueueRequest(count, above))
}

// enqueueRequest takes preallocated numbers or joins a batch. The caller must then call awaitNumbers.
func (a *Allocator) enqueueRequest(count, above Counts) allocationTicket {
	a.mu.Lock()
	defer a.mu.Unlock()
	t := allocationTicket{requested: count}
	want := Counts{}
	for counter, n := range count {
		if n > 0 && !a.takeFromBlock(counter, n, above[counter], &t) {
			want[counter] = n
		}
	}
	if want == (Counts{}) {
		return t
	}
	b := a.queuedBatch
	if b == nil {
		b = &callerBatch{done: make(chan struct{})}
	}
	if t.mustSendBatch = a.idleCh == nil; t.mustSendBatch {
		a.idleCh = make(chan struct{})
	} else {
		a.queuedBatch = b
	}
	t.batch, t.offsetInBatch = b, b.totalRequested
	for counter, n := range want {
		b.totalRequested[counter] += n
		if n > 0 {
			b.mustExceed[counter] = max(b.mustExceed[counter], above[counter])
		}
	}
	b.waitingCallers++
	return t
}

// takeFromBlock assigns n preallocated numbers of one counter to t. It returns false if too few are left.
func (a *Allocator) takeFromBlock(counter int, n, above int64, t *allocationTicket) bool {
	if a.nextInBlock[counter] <= above {
		a.nextInBlock[counter], a.lastInBlock[counter] = 0, -1 // another process gave the execution higher numbers, so the block is stale
	}
	if a.nextInBlock[counter] == 0 || a.lastInBlock[counter]-a.nextInBlock[counter]+1 < n {
		return false
	}
	t.firstAllocated[counter] = a.nextInBlock[counter]
	a.nextInBlock[counter] += n
	return true
}

// awaitNumbers returns t's first number from each counter. If ctx ends first, t's numbers are never used.
func (a *Allocator) awaitNumbers(ctx context.Context, t allocationTicket) (Counts, error) {
	if t.batch == nil {
		return t.firstAllocated, nil
	}
	if t.mustSendBatch {
		a.sendFirstBatch(ctx, t.batch)
	}
	select {
	case <-t.batch.done:
	case <-ctx.Done():
		a.leaveBatch(t.batch)
		return Counts{}, ctx.Err()
	}
	for counter, n := range t.requested {
		if n == 0 || t.firstAllocated[counter] != 0 {
			continue
		}
		if err := t.batch.errsByCounter[counter]; err != nil {
			return Counts{}, cmp.Or(ctx.Err(), err)
		}
		t.firstAllocated[counter] = t.batch.firstAllocated[counter] + t.offsetInBatch[counter]
	}
	return t.firstAllocated, nil
}

// leaveBatch removes a waiting caller from b, and cancels b's increment if no caller is left.
func (a *Allocator) leaveBatch(b *callerBatch) {
	a.mu.Lock()
	defer a.mu.Unlock()
	b.waitingCallers--
	if b.waitingCallers == 0 && b.cancelIncrement != nil {
		b.cancelIncrement()
	}
}

// sendFirstBatch sends b on the caller's goroutine, then starts a goroutine for any batches queued meanwhile.
func (a *Allocator) sendFirstBatch(ctx context.Context, b *callerBatch) {
	detached := context.WithoutCancel(ctx) // later batches reuse this context, so it must not have this caller's deadline
	defer func() {                         // deferred because the user's command monitor may panic
		if next := a.takeNextBatch(detached); next != nil {
			go func() {
				for ; next != nil; next = a.takeNextBatch(detached) {
					a.sendBatch(next)
				}
			}()
		}
	}()
	b.incrementCtx, b.cancelIncrement = context.WithCancel(detached)
	defer context.AfterFunc(ctx, b.cancelIncrement)()
	a.sendBatch(b)
}

// takeNextBatch returns the queued batch, which no caller can join afterwards. If no caller is waiting, it
// returns nil and marks the Allocator idle.
func (a *Allocator) takeNextBatch(ctx context.Context) *callerBatch {
	a.mu.Lock()
	defer a.mu.Unlock()
	b := a.queuedBatch
	a.queuedBatch = nil
	if b == nil || b.waitingCallers == 0 {
		close(a.idleCh)
		a.idleCh = nil
		return nil
	}
	b.incrementCtx, b.cancelIncrement = context.WithCancel(ctx)
	return b
}

func (a *Allocator) sendBatch(b *callerBatch) {
	defer close(b.done)
	defer b.cancelIncrement()
	var size Counts
	for counter, n := range b.totalRequested {
		if n > 0 {
			size[counter] = max(n, a.blockSize)
		}
	}
	got := a.incrementCounters(b.incrementCtx, size, b.mustExceed)
	var again Counts
	for counter, err := range got.errsByCounter {
		if err != nil && a.isOutcomeUnknown(err) && b.incrementCtx.Err() == nil {
			again[counter] = size[counter] // numbers allocated by the first try stay unused
		}
	}
	if again != (Counts{}) {
		second := a.incrementCounters(b.incrementCtx, again, b.mustExceed)
		for counter, n := range again {
			if n > 0 {
				got.lastAllocated[counter], got.errsByCounter[counter] = second.lastAllocated[counter], second.errsByCounter[counter]
			}
		}
	}
	a.distributeNumbers(b, size, got)
}

// distributeNumbers assigns the allocated numbers to b and keeps the remainder as the preallocated block.
func (a *Allocator) distributeNumbers(b *callerBatch, size Counts, got incrementResult) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for counter, n := range size {
		if b.errsByCounter[counter] = got.errsByCounter[counter]; n == 0 || got.errsByCounter[counter] != nil {
			continue
		}
		b.firstAllocated[counter] = got.lastAllocated[counter] - n + 1
		if a.blockSize > 1 && n > b.totalRequested[counter] {
			a.nextInBlock[counter], a.lastInBlock[counter] = b.firstAllocated[counter]+b.totalRequested[counter], got.lastAllocated[counter]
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
