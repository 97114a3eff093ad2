package sequence

import (
	"cmp"
	"context"
	"sync"
)

const (
	// A new range has enough numbers for this many commits of the current commit's size. At worst, each range costs one counter write.
	commitsPerRange = 512
	maxRangeLength  = 1 << 16
	maxBlockSize    = 1 << 26
	// Blocks shrink as a counter nears its limit; see document.TakeBlockUpdate. A block may still take up to this many numbers, even
	// beyond that limit, because otherwise every commit would write to the counter.
	maxGuaranteedBlockSize = 1000
	// If a block is discarded with numbers left, the next block is half as large, to waste fewer numbers. This is the maximum number
	// of such halvings in a row.
	maxBlockHalvings = 6
)

// Block is a series of consecutive numbers that one write took from a counter. A RangeAllocator divides it into ranges.
type Block struct {
	First, Last int64
	// Floor is the value that the counter had before its first block. If an operator has raised the counter after a restore, Floor is
	// the value at which the counter then restarted. A range that ends at or below Floor is invalid, because a restored execution may
	// already have used its numbers.
	Floor int64
}

// BlockSource takes blocks from the sequence counters on the server.
type BlockSource interface {
	// TakeBlock takes from minSize to maxSize numbers from a counter. All exceed mustExceed.
	TakeBlock(ctx context.Context, counter int, minSize, maxSize, mustExceed int64) (Block, error)
	// IsOutcomeUnknown reports whether a write that failed with err may have been applied.
	IsOutcomeUnknown(err error) bool
}

// RangeRequest asks for consecutive numbers for one commit of an execution.
type RangeRequest struct {
	Count     int64
	Highest   int64 // the highest number that the execution has used
	RangeLast int64 // the end of the execution's range, or 0
	Fresh     bool  // take the numbers from a new block, so that they exceed all that any process has taken so far
}

// RangeAllocator reserves a range of numbers from one counter for each execution. The execution stores the end of its range, so
// every process can continue within the range without writing to the counter. An Allocator, in contrast, must discard its block and
// write to the counter whenever another process has given the execution a higher number. A RangeAllocator is safe for concurrent
// use.
type RangeAllocator struct {
	source         BlockSource
	counter        int
	rangesPerBlock int64

	mu             sync.Mutex
	block          Block   // the unused numbers; Last is 0 before the first block
	granted        float64 // the block's initial size as a fraction of the requested size; ranges shrink by the same factor
	halvings       int
	refillsStarted int
	blockRefill    int     // the value of refillsStarted when block was requested
	refill         *refill // the counter write in flight, or nil
}

type refill struct {
	done chan struct{}
	// err is the write's error. It stays nil if the context of the caller that sent the write has ended. A waiting caller then sends
	// another write, instead of failing because of another caller's cancellation.
	err error
}

// NewRangeAllocator returns a RangeAllocator that takes about rangesPerBlock ranges from a counter at once.
func NewRangeAllocator(source BlockSource, counter, rangesPerBlock int) *RangeAllocator {
	return &RangeAllocator{source: source, counter: counter, rangesPerBlock: int64(rangesPerBlock)}
}

// Allocate returns the first of the requested numbers, and the end of the range that holds them. It writes to the
// counter only if neither the execution's range nor the current block can serve the request. The first call always
// writes, to learn the counter's floor.
func (a *RangeAllocator) Allocate(ctx context.Context, r RangeRequest) (first, rangeLast int64, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	minRefill := 1
	if r.Fresh {
		minRefill = a.refillsStarted + 1
	}
	for err == nil {
		if a.blockRefill >= minRefill {
			first, rangeLast = a.takeNumbers(r)
			if first != 0 {
				return first, rangeLast, nil
			}
		}
		if a.refill != nil {
			err = a.awaitRefill(ctx)
		} else {
			err = a.refillBlock(ctx, r)
		}
	}
	return 0, 0, cmp.Or(ctx.Err(), err)
}

// takeNumbers continues the execution's range, or starts a new one. It returns zeros if that needs a new block.
func (a *RangeAllocator) takeNumbers(r RangeRequest) (first, rangeLast int64) {
	if !r.Fresh && r.RangeLast > a.block.Floor && r.RangeLast-r.Highest >= r.Count {
		return r.Highest + 1, r.RangeLast
	}
	if a.block.First <= r.Highest || a.unusedNumbers() < r.Count {
		return 0, 0
	}
	length := max(r.Count, int64(float64(rangeLength(r.Count))*a.granted))
	first = a.block.First
	a.block.First += min(length, a.unusedNumbers())
	return first, a.block.First - 1
}

func (a *RangeAllocator) unusedNumbers() int64 { return a.block.Last - a.block.First + 1 }

func rangeLength(count int64) int64 { return max(count, min(count*commitsPerRange, maxRangeLength)) }

// awaitRefill waits for the counter write in flight. It releases a.mu meanwhile.
func (a *RangeAllocator) awaitRefill(ctx context.Context) error {
	inFlight := a.refill
	a.mu.Unlock()
	defer a.mu.Lock()
	select {
	case <-inFlight.done:
		return inFlight.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// refillBlock replaces the block with one that can serve r. If that fails, the old block stays in use.
func (a *RangeAllocator) refillBlock(ctx context.Context, r RangeRequest) error {
	halvings := 0
	if a.blockRefill > 0 && a.unusedNumbers() >= r.Count {
		halvings = min(a.halvings+1, maxBlockHalvings)
	}
	length := rangeLength(r.Count)
	maxSize := max(length, min(a.rangesPerBlock*length, maxBlockSize)>>halvings)
	minSize := max(r.Count, min(a.rangesPerBlock, maxGuaranteedBlockSize, maxSize))

	a.refillsStarted++
	a.refill = &refill{done: make(chan struct{})}
	defer func() { close(a.refill.done); a.refill = nil }() // also if the write panics in a user's driver hook
	block, err := a.takeBlock(ctx, minSize, maxSize, max(r.Highest, r.RangeLast, a.block.Last))
	switch {
	case err == nil:
		a.block = block
		a.blockRefill = a.refillsStarted
		a.halvings = halvings
		a.granted = float64(a.unusedNumbers()) / float64(maxSize)
	case ctx.Err() == nil:
		a.refill.err = err
	}
	return err
}

// takeBlock writes to the counter. It releases a.mu meanwhile, so that commits that need no new block can proceed.
func (a *RangeAllocator) takeBlock(ctx context.Context, minSize, maxSize, mustExceed int64) (Block, error) {
	a.mu.Unlock()
	defer a.mu.Lock()
	// Other callers wait for this write, so the source's timeout replaces this caller's deadline. The write is still cancelled when ctx ends.
	writeCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	block, err := a.source.TakeBlock(writeCtx, a.counter, minSize, maxSize, mustExceed)
	if err != nil && a.source.IsOutcomeUnknown(err) && ctx.Err() == nil { // at worst a retry leaves a gap
		return a.source.TakeBlock(writeCtx, a.counter, minSize, maxSize, mustExceed)
	}
	return block, err
}
