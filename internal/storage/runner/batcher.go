package runner

import (
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// Batcher groups items into batches without blocking the caller. Items added while a batch is in flight go
// into the next batch.
type Batcher[T any] struct {
	// Send is called with each non-empty batch.
	Send func(batch []T)
	// OverdueAfter returns how long the next batch waits for the previous call of Send to return. Without that limit, a
	// Send that keeps retrying one item would delay all later items.
	OverdueAfter func() time.Duration
	// MaxBatch is the maximum number of items in a batch.
	MaxBatch int
	// AwaitsBursts delays each batch briefly, so that goroutines that are about to call Add can still join it.
	AwaitsBursts bool

	mu              sync.Mutex
	queue           []T
	sendLoopRunning bool
}

// Add queues an item for the next batch. It does not block.
func (c *Batcher[T]) Add(item T) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.queue = append(c.queue, item)
	if !c.sendLoopRunning {
		c.sendLoopRunning = true
		go c.sendLoop()
	}
}

func (c *Batcher[T]) sendLoop() {
	for batch := c.takeBatch(); len(batch) > 0; batch = c.takeBatch() {
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			c.Send(batch)
		}()
		select {
		case <-ended:
		case <-time.After(c.OverdueAfter()):
		}
	}
}

func (c *Batcher[T]) queueLen() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.queue)
}

func (c *Batcher[T]) takeBatch() []T {
	if c.AwaitsBursts && c.queueLen() > 0 {
		wait.ForBurst(c.queueLen, c.MaxBatch)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	n := min(len(c.queue), c.MaxBatch)
	batch := c.queue[:n:n]
	c.queue = c.queue[n:]
	c.sendLoopRunning = n > 0
	return batch
}
