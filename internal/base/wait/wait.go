// Package wait has helpers for sleeping, timeouts, concurrent calls, and work that outlasts its context.
package wait

import (
	"context"
	"fmt"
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

type keyOfCtxThatEndsCancelGrace struct{}

// WithLimit returns a copy of ctx that limits how long work started with [Detach] may continue. Such work is
// cancelled once both ctx and the limit context are done.
func WithLimit(ctx, limit context.Context) context.Context {
	return context.WithValue(ctx, keyOfCtxThatEndsCancelGrace{}, limit)
}

// Detach returns a context for work that must continue after ctx is done, such as checking whether a write
// was applied. The context has no time limit unless one was set with [WithLimit]. A relay sets a limit so
// that an unavailable server cannot delay its shutdown.
func Detach(ctx context.Context) (context.Context, context.CancelFunc) {
	return DetachWithGrace(ctx, 0)
}

// DetachWithGrace is like Detach, but if a limit is set, the context is cancelled only after the further delay grace.
func DetachWithGrace(ctx context.Context, grace time.Duration) (context.Context, context.CancelFunc) {
	limit, limited := ctx.Value(keyOfCtxThatEndsCancelGrace{}).(context.Context)
	if !limited {
		return context.WithoutCancel(ctx), func() {}
	}
	detached, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		select {
		case <-limit.Done():
			For(detached, grace)
			cancel()
		case <-detached.Done():
		}
	})
	return detached, func() { stop(); cancel() }
}

// WithDefaultTimeout applies the timeout d unless ctx already has a deadline.
func WithDefaultTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	if _, has := ctx.Deadline(); has {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, d)
}

// WithLastProblem returns ctxErr, the error of a context that ended a wait, with the text of the last error that occurred
// during that wait. If problem is empty, it returns ctxErr unchanged.
func WithLastProblem(ctxErr error, problem string) error {
	if problem == "" {
		return ctxErr
	}
	return fmt.Errorf("%w; last error: %s", ctxErr, problem)
}

// TrySend sends v on c, unless that would block.
func TrySend[T any](c chan<- T, v T) {
	select {
	case c <- v:
	default:
	}
}

// EarlierDeadline returns the earlier of two deadlines. The zero time means that there is none.
func EarlierDeadline(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}
