package sequence

import (
	"cmp"
	"context"
	"sync"
)

// Allocator hands out runs of numbers from the counters. Callers that wait at the
// same time are served by one increment of their sums: at most one is in flight,
// and nobody joins a batch that has been sent. A caller who meets nobody increments
// by itself. With a block above 1 it reserves ahead, and most callers wait for nothing.
type Allocator struct {
	increment func(ctx context.Context, count, above Counts) numbered
	open      func(error) bool // whether an increment may have been applied
	block     int64

	mu         sync.Mutex
	left, last Counts        // the first and the last of what is left of the reserved blocks
	gathering  *batch        // joins are welcome; sent when the one in flight returns
	flying     chan struct{} // closed when no call is in flight any more; nil: none is
}

// batch is what one increment serves.
type batch struct {
	count   Counts // numbers wanted
	above   Counts // every waiter's numbers must be higher
	waiting int    // waiters that have not left
	done    chan struct{}
	ctx     context.Context // of the call; detached from the waiters'
	cancel  context.CancelFunc
	first   Counts
	errs    [2]error
}

// New makes an Allocator that reserves block numbers at a time; with 1 it takes what is wanted.
func New(source Source, block int) *Allocator {
	return &Allocator{increment: newReserve(source, block).take, open: source.Open, block: int64(block)}
}

// ticket is a caller's place in a batch, or numbers already had.
type ticket struct {
	count, first, offset Counts
	batch                *batch // nil: all had
	leads                bool   // the caller is alone in the batch, and serves it by waiting
}

// Allocate gives the first of as many numbers of each kind as are wanted, all above the
// given ones.
func (a *Allocator) Allocate(ctx context.Context, count, above Counts) (Counts, error) {
	return a.wait(ctx, a.ask(count, above))
}

// ask takes a place among those that want numbers. Who has one must wait.
func (a *Allocator) ask(count, above Counts) ticket {
	a.mu.Lock()
	defer a.mu.Unlock()
	t := ticket{count: count}
	want := Counts{}
	for kind, n := range count {
		if n > 0 && !a.fromBlock(kind, n, above[kind], &t) {
			want[kind] = n
		}
	}
	if want == (Counts{}) {
		return t
	}
	b := a.gathering
	if b == nil {
		b = &batch{done: make(chan struct{})}
	}
	if t.leads = a.flying == nil; t.leads {
		a.flying = make(chan struct{})
	} else {
		a.gathering = b
	}
	t.batch, t.offset = b, b.count
	for kind, n := range want {
		b.count[kind] += n
		if n > 0 {
			b.above[kind] = max(b.above[kind], above[kind])
		}
	}
	b.waiting++
	return t
}

// fromBlock takes numbers of a kind from what is reserved, if there are enough.
func (a *Allocator) fromBlock(kind int, n, above int64, t *ticket) bool {
	if a.left[kind] <= above {
		a.left[kind], a.last[kind] = 0, -1 // another process numbered this execution since: order needs a fresh block
	}
	if a.left[kind] == 0 || a.last[kind]-a.left[kind]+1 < n {
		return false
	}
	t.first[kind] = a.left[kind]
	a.left[kind] += n
	return true
}

// wait gives the first of the numbers of each kind. A caller whose ctx ends leaves; its
// numbers are a gap.
func (a *Allocator) wait(ctx context.Context, t ticket) (Counts, error) {
	if t.batch == nil {
		return t.first, nil
	}
	if t.leads {
		a.lead(ctx, t.batch)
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

// leave cancels a call that nobody waits for any more.
func (a *Allocator) leave(b *batch) {
	a.mu.Lock()
	defer a.mu.Unlock()
	b.waiting--
	if b.waiting == 0 && b.cancel != nil {
		b.cancel()
	}
}

// lead serves the caller who is alone in b, and then lets those go that came meanwhile.
func (a *Allocator) lead(ctx context.Context, b *batch) {
	detached := context.WithoutCancel(ctx) // from its deadline too: the next ones wait for this call
	defer func() {                         // a monitor of the caller's may panic
		if next := a.next(detached); next != nil {
			go func() {
				for ; next != nil; next = a.next(detached) {
					a.serve(next)
				}
			}()
		}
	}()
	b.ctx, b.cancel = context.WithCancel(detached)
	defer context.AfterFunc(ctx, b.cancel)()
	a.serve(b)
}

// next closes the gathering batch for joins; nil: nobody waits, and the flight is over.
func (a *Allocator) next(ctx context.Context) *batch {
	a.mu.Lock()
	defer a.mu.Unlock()
	b := a.gathering
	a.gathering = nil
	if b == nil || b.waiting == 0 {
		close(a.flying)
		a.flying = nil
		return nil
	}
	b.ctx, b.cancel = context.WithCancel(ctx)
	return b
}

func (a *Allocator) serve(b *batch) {
	defer close(b.done)
	defer b.cancel()
	var size Counts
	for kind, n := range b.count {
		if n > 0 {
			size[kind] = max(n, a.block)
		}
	}
	got := a.increment(b.ctx, size, b.above)
	var again Counts
	for kind, err := range got.errs {
		if err != nil && a.open(err) && b.ctx.Err() == nil {
			again[kind] = size[kind] // the lost numbers are a gap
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
	a.deal(b, size, got)
}

// deal gives a batch its numbers, and keeps what is left of a block.
func (a *Allocator) deal(b *batch, size Counts, got numbered) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for kind, n := range size {
		if b.errs[kind] = got.errs[kind]; n == 0 || got.errs[kind] != nil {
			continue
		}
		b.first[kind] = got.last[kind] - n + 1
		if a.block > 1 && n > b.count[kind] {
			a.left[kind], a.last[kind] = b.first[kind]+b.count[kind], got.last[kind]
		}
	}
}

// Idle waits until no call is in flight.
func (a *Allocator) Idle(ctx context.Context) error {
	a.mu.Lock()
	flying := a.flying
	a.mu.Unlock()
	if flying == nil {
		return nil
	}
	select {
	case <-flying:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
