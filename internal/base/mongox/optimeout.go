package mongox

import (
	"context"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/wait"
)

// A command on a silently dead connection waits until its deadline. So a command that is retried gets the timeout of one command
// even if the deadline of its ctx is later. The code that retries marks the ctx, and WithOpTimeout obeys the mark.

// Retrier counts the timeouts of one call. The zero value is ready to use. It is safe for concurrent use.
type Retrier struct{ timeouts atomic.Int64 }

// retryMark applies only while a context has the same session, or without a session the same deadline. So it never reaches a handler, or
// a call that a transaction's callback makes outside the transaction, although their contexts inherit it.
type retryMark struct {
	retrier  *Retrier
	deadline time.Time
	session  *mongo.Session
}

type retryMarkKey struct{}

func (r *Retrier) mark(ctx context.Context) context.Context {
	deadline, hasDeadline := ctx.Deadline()
	if !hasDeadline {
		return ctx
	}
	return context.WithValue(ctx, retryMarkKey{}, retryMark{r, deadline, mongo.SessionFromContext(ctx)})
}

// retrierOf returns nil unless a mark applies to ctx.
func retrierOf(ctx context.Context) *Retrier {
	if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
		m, _ := ctx.Value(retryMarkKey{}).(retryMark)
		if m.session == mongo.SessionFromContext(ctx) && (m.session != nil || m.deadline.Equal(deadline)) {
			return m.retrier
		}
	}
	return nil
}

// MarkRetried marks ctx for a loop that itself repeats each command that times out.
func MarkRetried(ctx context.Context) context.Context { return new(Retrier).mark(ctx) }

// Try calls fn with a marked ctx. isCutShort reports whether fn has failed because of the mark, so that the caller must try again.
func (r *Retrier) Try(ctx context.Context, fn func(context.Context) error) (isCutShort bool, err error) {
	before := r.timeouts.Load()
	err = fn(r.mark(ctx))
	// If the driver has retried a command until its timeout, it can return the server's last error instead of a timeout.
	return r.timeouts.Load() > before && IsTransient(err), err
}

// Retry calls fn, which must be safe to repeat, until none of its commands is cut short. It calls fn once if ctx has no deadline,
// has a session, or is already marked.
func Retry(ctx context.Context, fn func(context.Context) error) error {
	deadline, hasDeadline := ctx.Deadline()
	if !hasDeadline || mongo.SessionFromContext(ctx) != nil || retrierOf(ctx) != nil {
		return fn(ctx)
	}
	for r := new(Retrier); ; {
		// ctx.Err lags behind the deadline. A try in that gap would replace an unknown outcome with the error of an unsent command.
		if isCutShort, err := r.Try(ctx, fn); !isCutShort || ctx.Err() != nil || time.Until(deadline) <= 0 {
			return err
		}
	}
}

// RetryValue is like Retry, for a function with a result.
func RetryValue[T any](ctx context.Context, fn func(context.Context) (T, error)) (value T, err error) {
	err = Retry(ctx, func(ctx context.Context) error {
		value, err = fn(ctx)
		return err
	})
	return value, err
}

type inHandlerKey struct{}

// InHandler marks the context of a handler or step for RetryCall.
func InHandler(ctx context.Context) context.Context {
	return context.WithValue(ctx, inHandlerKey{}, true)
}

// InLibrary removes that mark. The library's own handlers can fail at no cost, and a locked execution must not hold them longer.
func InLibrary(ctx context.Context) context.Context {
	return context.WithValue(ctx, inHandlerKey{}, nil)
}

// RetryCall is like RetryValue, for a call that a handler can make. An election outlasts one command, and must not make the handler
// fail. So a handler's ctx without a deadline gets the time for three tries, the last of which begins after the election.
func RetryCall[T any](ctx context.Context, opTimeout time.Duration, fn func(context.Context) (T, error)) (T, error) {
	if ctx.Value(inHandlerKey{}) == nil || mongo.SessionFromContext(ctx) != nil {
		return RetryValue(ctx, fn)
	}
	ctx, cancel := wait.WithDefaultTimeout(ctx, max((1+2+1)*opTimeout, opTimeout)) // max guards against an overflow
	defer cancel()
	return RetryValue(ctx, fn)
}

// WithOpTimeout applies the timeout d of one command, unless ctx has a deadline and no mark.
//
// Under a mark, successive tries get 1, 2, 1, 4, 1, 2, 1, 8... times d, so that a slow command can finish. If each try got twice as
// long as the last, a pool with ten dead connections would cost 1,023 times d instead of 23.
func WithOpTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	r := retrierOf(ctx)
	if r == nil {
		return wait.WithDefaultTimeout(ctx, d)
	}
	try, began := r.timeouts.Load()+1, time.Now()
	d *= time.Duration(try & -try)
	ctx, cancel := context.WithTimeout(ctx, d)
	return ctx, func() {
		if time.Since(began) > d-d/10 { // the server ends a command shortly before the deadline
			r.timeouts.CompareAndSwap(try-1, try) // concurrent commands count once
		}
		cancel()
	}
}
