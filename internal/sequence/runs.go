package sequence

import (
	"cmp"
	"context"
	"sync"
)

const (
	// A run lasts for this many commits like the one that starts it. At worst each run costs a counter write.
	commitsPerRun = 512
	maxRunLength  = 1 << 16
	maxBlockSize  = 1 << 26
	// A source that is short of numbers still supplies this many, so that commits rarely write to a counter.
	maxGuaranteedBlockSize = 1000
	// Each discarded block halves the next one, at most this often, so that frequent discards waste less.
	maxBlockHalvings = 6
)

// Block is a range of numbers that was taken from a counter.
type Block struct {
	First, Last int64
	// Floor is the counter's floor. Runs that end at or below it date from before a restore, and are void.
	Floor int64
}

// BlockSource takes blocks from the sequence counters on the server.
type BlockSource interface {
	// TakeBlock takes from minSize to maxSize numbers from a counter. All exceed mustExceed.
	TakeBlock(ctx context.Context, counter int, minSize, maxSize, mustExceed int64) (Block, error)
	// IsOutcomeUnknown reports whether a write that failed with err may have been applied.
	IsOutcomeUnknown(err error) bool
}

// RunRequest asks for consecutive numbers for one commit of an execution.
type RunRequest struct {
	Count   int64
	Highest int64 // the highest number that the execution has used
	RunLast int64 // the end of the execution's run, or 0
	Fresh   bool  // the numbers must exceed all that any process took before the request
}

// RunAllocator gives each execution a run of numbers from one counter. The execution stores the end of its run,
// and every process continues within it. An Allocator, in contrast, must discard its block whenever another
// process has given the execution a higher number. A RunAllocator is safe for concurrent use.
type RunAllocator struct {
	source       BlockSource
	counter      int
	runsPerBlock int64

	mu             sync.Mutex
	block          Block   // the unused numbers; Last is 0 before the first block
	granted        float64 // the size of block as a share of the requested size; runs shrink with it
	halvings       int
	refillsStarted int
	blockRefill    int     // the value of refillsStarted when block was requested
	refill         *refill // the counter write in flight, or nil
}

type refill struct {
	done chan struct{}
	err  error // nil if the sender's context ended, so that a waiting caller sends another write
}

// NewRunAllocator returns a RunAllocator that takes about runsPerBlock runs from a counter at once.
func NewRunAllocator(source BlockSource, counter, runsPerBlock int) *RunAllocator {
	return &RunAllocator{source: source, counter: counter, runsPerBlock: int64(runsPerBlock)}
}

// Allocate returns the first of the requested numbers, and the end of the run that holds them. It writes to the
// counter only if neither the execution's run nor the current block can serve the request. The first call always
// writes, to learn the counter's floor.
func (a *RunAllocator) Allocate(ctx context.Context, r RunRequest) (first, runLast int64, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	minRefill := 1
	if r.Fresh {
		minRefill = a.refillsStarted + 1
	}
	for err == nil {
		if a.blockRefill >= minRefill {
			if first, runLast = a.takeNumbers(r); first != 0 {
				return first, runLast, nil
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

// takeNumbers continues the execution's run, or starts a new one. It returns zeros if that needs a new block.
func (a *RunAllocator) takeNumbers(r RunRequest) (first, runLast int64) {
	if !r.Fresh && r.RunLast > a.block.Floor && r.RunLast-r.Highest >= r.Count {
		return r.Highest + 1, r.RunLast
	}
	if a.block.First <= r.Highest || a.unusedNumbers() < r.Count {
		return 0, 0
	}
	length := max(r.Count, int64(float64(runLength(r.Count))*a.granted))
	first = a.block.First
	a.block.First += min(length, a.unusedNumbers())
	return first, a.block.First - 1
}

func (a *RunAllocator) unusedNumbers() int64 { return a.block.Last - a.block.First + 1 }

func runLength(count int64) int64 { return max(count, min(count*commitsPerRun, maxRunLength)) }

// awaitRefill waits for the counter write in flight. It releases a.mu meanwhile.
func (a *RunAllocator) awaitRefill(ctx context.Context) error {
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
func (a *RunAllocator) refillBlock(ctx context.Context, r RunRequest) error {
	halvings := 0
	if a.blockRefill > 0 && a.unusedNumbers() >= r.Count {
		halvings = min(a.halvings+1, maxBlockHalvings)
	}
	length := runLength(r.Count)
	maxSize := max(length, min(a.runsPerBlock*length, maxBlockSize)>>halvings)
	minSize := max(r.Count, min(a.runsPerBlock, maxGuaranteedBlockSize, maxSize))

	a.refillsStarted++
	a.refill = &refill{done: make(chan struct{})}
	defer func() { close(a.refill.done); a.refill = nil }() // also if the write panics in a user's driver hook
	block, err := a.takeBlock(ctx, minSize, maxSize, max(r.Highest, r.RunLast, a.block.Last))
	switch {
	case err == nil:
		a.block, a.blockRefill, a.halvings = block, a.refillsStarted, halvings
		a.granted = float64(a.unusedNumbers()) / float64(maxSize)
	case ctx.Err() == nil:
		a.refill.err = err
	}
	return err
}

// takeBlock writes to the counter. It releases a.mu meanwhile, so that commits with numbers at hand go on.
func (a *RunAllocator) takeBlock(ctx context.Context, minSize, maxSize, mustExceed int64) (Block, error) {
	a.mu.Unlock()
	defer a.mu.Lock()
	// Other callers wait for this write, so the source's timeout replaces this caller's deadline.
	writeCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	block, err := a.source.TakeBlock(writeCtx, a.counter, minSize, maxSize, mustExceed)
	if err != nil && a.source.IsOutcomeUnknown(err) && ctx.Err() == nil { // at worst a retry leaves a gap
		return a.source.TakeBlock(writeCtx, a.counter, minSize, maxSize, mustExceed)
	}
	return block, err
}
