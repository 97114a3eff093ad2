package sequence

import (
	"cmp"
	"context"
	"sync"
)

// Allocator allocates ranges of sequence numbers and is safe for concurrent use. At most one increment is
// in flight; callers that arrive meanwhile form a batch, which is served by one increment of their sum.
// With a block size above 1, most callers are served from a reserved block without a round trip.
type Allocator struct {
	increment        func(ctx context.Context, count, above Counts) incrementResult
	isOutcomeUnknown func(error) bool // reports whether a failed increment may have been applied
	blockSize        int64

	mu                   sync.Mutex
	blockNext, blockLast Counts        // the unused range of each reserved block
	openBatch            *batch        // collects callers; sent when the increment in flight returns
	idle                 chan struct{} // closed when the last increment returns; nil while idle
}

// batch is a group of callers that share one increment.
type batch struct {
	count   Counts // the sum of the callers' requests
	above   Counts // the allocated numbers must exceed these values
	waiters int    // callers that are still waiting
	done    chan struct{}
	ctx     context.Context // for the increment; detached from the callers' contexts
	cancel  context.CancelFunc
	first   Counts
	errs    [2]error
}

// New returns an Allocator that reserves block numbers per increment; a block of 1 reserves none.
func New(source Source, block int) *Allocator {
	return &Allocator{increment: newReserve(source, block).take, isOutcomeUnknown: source.IsOutcomeUnknown, blockSize: int64(block)}
}

// ticket is one caller's position in a batch, or its numbers if the reserved blocks had enough.
type ticket struct {
	count, first, offset Counts
	batch                *batch // nil if the reserved blocks served the whole request
	sendsBatch           bool   // no increment was in flight, so this caller sends its own
}

// Allocate returns the first of count consecutive numbers from each counter, all greater than above.
func (a *Allocator) Allocate(ctx context.Context, count, above Counts) (Counts, error) {
	return a.wait(ctx, a.enqueue(count, above))
}

// enqueue serves a request from the reserved blocks or adds it to a batch. The caller must then call wait.
func (a *Allocator) enqueue(count, above Counts) ticket {
	a.mu.Lock()
	defer a.mu.Unlock()
	t := ticket{count: count}
	want := Counts{}
	for kind, n := range count {
		if n > 0 && !a.takeFromBlock(kind, n, above[kind], &t) {
			want[kind] = n
		}
	}
	if want == (Counts{}) {
		return t
	}
	b := a.openBatch
	if b == nil {
		b = &batch{done: make(chan struct{})}
	}
	if t.sendsBatch = a.idle == nil; t.sendsBatch {
		a.idle = make(chan struct{})
	} else {
		a.openBatch = b
	}
	t.batch, t.offset = b, b.count
	for kind, n := range want {
		b.count[kind] += n
		if n > 0 {
			b.above[kind] = max(b.above[kind], above[kind])
		}
	}
	b.waiters++
	return t
}

// takeFromBlock serves n numbers from a counter's reserved block, and reports whether it had enough.
func (a *Allocator) takeFromBlock(kind int, n, above int64, t *ticket) bool {
	if a.blockNext[kind] <= above {
		a.blockNext[kind], a.blockLast[kind] = 0, -1 // another process gave the execution higher numbers, so the block is stale
	}
	if a.blockNext[kind] == 0 || a.blockLast[kind]-a.blockNext[kind]+1 < n {
		return false
	}
	t.first[kind] = a.blockNext[kind]
	a.blockNext[kind] += n
	return true
}

// wait returns the ticket's first number from each counter. If ctx ends first, its numbers stay unused.
func (a *Allocator) wait(ctx context.Context, t ticket) (Counts, error) {
	if t.batch == nil {
		return t.first, nil
	}
	if t.sendsBatch {
		a.sendFirstBatch(ctx, t.batch)
	}
	select {
	case <-t.batch.done:
	case <-ctx.Done():
		a.leave(t.batch)
		return Counts{}, ctx.Err()
	}
	for kind, n := range t.count {
		if n == 0 || t.first[kind] != 0 {
			continue
		}
		if err := t.batch.errs[kind]; err != nil {
			return Counts{}, cmp.Or(ctx.Err(), err)
		}
		t.first[kind] = t.batch.first[kind] + t.offset[kind]
	}
	return t.first, nil
}

// leave removes a caller from b, and cancels the increment if no caller is left.
func (a *Allocator) leave(b *batch) {
	a.mu.Lock()
	defer a.mu.Unlock()
	b.waiters--
	if b.waiters == 0 && b.cancel != nil {
		b.cancel()
	}
}

// sendFirstBatch serves b on the caller's goroutine, then starts a goroutine for the batches queued meanwhile.
func (a *Allocator) sendFirstBatch(ctx context.Context, b *batch) {
	detached := context.WithoutCancel(ctx) // drops the deadline too, because later callers wait for this increment
	defer func() {                         // deferred because the user's command monitor may panic
		if next := a.nextBatch(detached); next != nil {
			go func() {
				for ; next != nil; next = a.nextBatch(detached) {
					a.sendBatch(next)
				}
			}()
		}
	}()
	b.ctx, b.cancel = context.WithCancel(detached)
	defer context.AfterFunc(ctx, b.cancel)()
	a.sendBatch(b)
}

// nextBatch closes the open batch to new callers and returns it, or returns nil and marks the Allocator idle.
func (a *Allocator) nextBatch(ctx context.Context) *batch {
	a.mu.Lock()
	defer a.mu.Unlock()
	b := a.openBatch
	a.openBatch = nil
	if b == nil || b.waiters == 0 {
		close(a.idle)
		a.idle = nil
		return nil
	}
	b.ctx, b.cancel = context.WithCancel(ctx)
	return b
}

func (a *Allocator) sendBatch(b *batch) {
	defer close(b.done)
	defer b.cancel()
	var size Counts
	for kind, n := range b.count {
		if n > 0 {
			size[kind] = max(n, a.blockSize)
		}
	}
	got := a.increment(b.ctx, size, b.above)
	var again Counts
	for kind, err := range got.errs {
		if err != nil && a.isOutcomeUnknown(err) && b.ctx.Err() == nil {
			again[kind] = size[kind] // numbers allocated by the first try stay unused
		}
	}
	if again != (Counts{}) {
		second := a.increment(b.ctx, again, b.above)
		for kind, n := range again {
			if n > 0 {
				got.last[kind], got.errs[kind] = second.last[kind], second.errs[kind]
			}
		}
	}
	a.distribute(b, size, got)
}

// distribute assigns the allocated numbers to b and keeps the remainder as the reserved block.
func (a *Allocator) distribute(b *batch, size Counts, got incrementResult) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for kind, n := range size {
		if b.errs[kind] = got.errs[kind]; n == 0 || got.errs[kind] != nil {
			continue
		}
		b.first[kind] = got.last[kind] - n + 1
		if a.blockSize > 1 && n > b.count[kind] {
			a.blockNext[kind], a.blockLast[kind] = b.first[kind]+b.count[kind], got.last[kind]
		}
	}
}

// Idle waits until no increment is in flight. It returns ctx's error if ctx ends first.
func (a *Allocator) Idle(ctx context.Context) error {
	a.mu.Lock()
	idle := a.idle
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
