package mongotest

import (
	"context"
	"sync"
	"testing"
	"time"
)

// ManualDeadline returns a context that ends with context.DeadlineExceeded when expire is called, so that a
// test can time out a call at a chosen step. Expiry does not interrupt a socket read in the driver, which
// uses the context's reported deadline, an hour ahead.
func ManualDeadline(tb testing.TB) (ctx context.Context, expire func()) {
	done := make(chan struct{})
	expire = sync.OnceFunc(func() { close(done) })
	tb.Cleanup(expire)
	return manualDeadline{context.Background(), done, time.Now().Add(time.Hour)}, expire
}

type manualDeadline struct {
	context.Context
	done     chan struct{}
	deadline time.Time
}

func (c manualDeadline) Deadline() (time.Time, bool) { return c.deadline, true }

func (c manualDeadline) Done() <-chan struct{} { return c.done }

func (c manualDeadline) Err() error {
	select {
	case <-c.done:
		return context.DeadlineExceeded
	default:
		return nil
	}
}
