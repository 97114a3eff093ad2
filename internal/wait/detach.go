package wait

import "context"

type limitKey struct{}

// WithLimit returns a context whose detached contexts last no longer than limit.
func WithLimit(ctx, limit context.Context) context.Context {
	return context.WithValue(ctx, limitKey{}, limit)
}

// Detach returns a context for work that has to outlast ctx, such as resolving the outcome of a
// write. It ends only once both ctx and the limit in ctx have ended. A relay that stops sets such a
// limit, so that an unavailable server cannot delay it.
func Detach(ctx context.Context) (context.Context, context.CancelFunc) {
	limit, limited := ctx.Value(limitKey{}).(context.Context)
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
