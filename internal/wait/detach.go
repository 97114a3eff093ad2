package wait

import "context"

type detachLimitKey struct{}

// WithLimit returns a copy of ctx that carries limit. A context that Detach derives from the copy outlasts
// its parent only until limit is done.
func WithLimit(ctx, limit context.Context) context.Context {
	return context.WithValue(ctx, detachLimitKey{}, limit)
}

// Detach returns a context for work that must outlast ctx, such as resolving the outcome of a write. The
// result is cancelled only when both ctx and the limit set by WithLimit are done. A stopping relay sets a
// limit so that an unavailable server cannot delay its shutdown.
func Detach(ctx context.Context) (context.Context, context.CancelFunc) {
	limit, limited := ctx.Value(detachLimitKey{}).(context.Context)
	if !limited {
		return context.WithoutCancel(ctx), func() {}
	}
	detached, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		select {
		case <-limit.Done():
			cancel()
		case <-detached.Done():
		}
	})
	return detached, func() { stop(); cancel() }
}
