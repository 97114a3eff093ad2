package outbox

import (
	"context"
	"sync"
	"time"
)

// sharedRead holds the latest read of a value, which may be in flight. It is safe for concurrent use.
type sharedRead[T any] struct {
	mu     sync.Mutex
	latest *readResult[T]
}

type readResult[T any] struct {
	beganAt time.Time
	done    chan struct{} // closed when value and err are set
	value   T
	err     error
}

// get returns the result of a call of read that began less than maxAge ago. Concurrent callers share one call.
func (c *sharedRead[T]) get(
	ctx context.Context, now func() time.Time, maxAge time.Duration, read func(context.Context) (T, error),
) (value T, err error) {
	result, isNew := c.joinOrBegin(now(), maxAge)
	if isNew {
		defer close(result.done)
		result.value, result.err = read(ctx)
		return result.value, result.err
	}
	select {
	case <-ctx.Done():
		return value, ctx.Err()
	case <-result.done:
	}
	if result.err != nil { // the error may be old, or come from the other caller's ctx
		return c.get(ctx, now, 0, read)
	}
	return result.value, nil
}

// joinOrBegin returns the latest read if it is recent enough. Otherwise it returns a new one, which the caller must make.
func (c *sharedRead[T]) joinOrBegin(now time.Time, maxAge time.Duration) (result *readResult[T], isNew bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.latest != nil && maxAge > 0 {
		// The monotonic clock can stop while a machine is suspended, and the wall clock can be set back, so ask both.
		if age := max(now.Sub(c.latest.beganAt), now.Round(0).Sub(c.latest.beganAt)); age < maxAge {
			return c.latest, false
		}
	}
	c.latest = &readResult[T]{beganAt: now, done: make(chan struct{})}
	return c.latest, true
}

func (c *sharedRead[T]) forget() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.latest = nil
}
