// Package wait provides a cancellable sleep, and limits how long work may outlast its context.
package wait

import (
	"context"
	"time"
)

// For sleeps for d. It returns false if ctx is done first.
func For(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-t.C:
		return true
	}
}
