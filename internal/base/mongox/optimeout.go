package mongox

import (
	"context"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/wait"
)

// A command on a silently dead connection waits until its deadline. If the caller's deadline is an hour away, the call
// would hang for an hour, although a retry on another connection would succeed. Code that can retry therefore marks its
// ctx. For a marked ctx, WithOpTimeout applies the timeout of one command even if the deadline is later.

// Retrier marks contexts for one retried call, and counts the commands of that call that have timed out. The zero value is
// ready to use. It is safe for concurrent use.
type Retrier struct{ timeouts atomic.Int64 }

// retryMark is the context value that says that the caller retries commands that time out. It applies only to a context
// with the same session or, if there is no session, the same deadline.
//
// Other contexts inherit the value too, such as that of a handler, or of a call that a transaction's callback makes outside
// the transaction. No loop retries their commands, so a short timeout would make them fail before their deadline.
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

// MarkRetried marks ctx so that each command gets the timeout of one command, even if ctx has a later deadline. Use it for
// a loop that itself repeats the commands that time out.
func MarkRetried(ctx context.Context) context.Context { return new(Retrier).mark(ctx) }

// Try calls fn with a marked ctx. isCutShort reports whether fn has failed because a command exceeded the timeout that
// WithOpTimeout gave it. The caller must then try again.
func (r *Retrier) Try(ctx context.Context, fn func(context.Context) error) (isCutShort bool, err error) {
	before := r.timeouts.Load()
	err = fn(r.mark(ctx))
	// Accept any transient error, not only a timeout. If the driver has retried a command until its timeout, it can return the
	// server's last error.
	return r.timeouts.Load() > before && IsTransient(err), err
}

// Retry calls fn again whenever one of its commands times out before ctx's deadline. fn must be safe to repeat. Retry calls
// fn only once if ctx has no deadline, has a session, or is already marked by an outer retry loop.
func Retry(ctx context.Context, fn func(context.Context) error) error {
	deadline, hasDeadline := ctx.Deadline()
	if !hasDeadline || mongo.SessionFromContext(ctx) != nil || retrierOf(ctx) != nil {
		return fn(ctx)
	}
	for r := new(Retrier); ; {
		// Check the deadline too, because ctx.Err can still be nil just after it. A further try would then fail without sending
		// its command. Its "not sent" error would hide that the previous try may have been applied.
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

// InHandler marks ctx as the context of an application's handler or step, whose calls RetryCall retries through an
// election.
func InHandler(ctx context.Context) context.Context {
	return context.WithValue(ctx, inHandlerKey{}, true)
}

// InLibrary undoes InHandler, for the library's own handlers. A failure of such a handler is harmless, because the handler
// is retried. With RetryCall's longer timeout, an execution that a transaction has locked would only occupy the worker for
// longer.
func InLibrary(ctx context.Context) context.Context {
	return context.WithValue(ctx, inHandlerKey{}, nil)
}

// RetryCall is like RetryValue, for a call that an application's handler can make, such as Load or Commit. An election can
// take longer than opTimeout, and would then fail the handler's attempt. If a handler's ctx has no deadline, RetryCall
// therefore allows time for three tries, of 1, 2 and 1 times opTimeout. With the default opTimeout, the last try begins
// after the election.
func RetryCall[T any](ctx context.Context, opTimeout time.Duration, fn func(context.Context) (T, error)) (T, error) {
	if ctx.Value(inHandlerKey{}) == nil || mongo.SessionFromContext(ctx) != nil {
		return RetryValue(ctx, fn)
	}
	ctx, cancel := wait.WithDefaultTimeout(ctx, max((1+2+1)*opTimeout, opTimeout)) // max guards against an overflow
	defer cancel()
	return RetryValue(ctx, fn)
}

// WithOpTimeout applies d, the timeout of one command. If ctx has a deadline and is not marked by a Retrier, it returns ctx
// unchanged.
//
// For a marked ctx, successive tries get 1, 2, 1, 4, 1, 2, 1, 8... times d. The long tries let a slow command finish, and
// the short ones get past dead connections quickly. If each try got twice as long as the last, a pool with ten dead
// connections would cost 1,023 times d instead of 23.
func WithOpTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	r := retrierOf(ctx)
	if r == nil {
		return wait.WithDefaultTimeout(ctx, d)
	}
	try := r.timeouts.Load() + 1
	began := time.Now()
	d *= time.Duration(try & -try)
	ctx, cancel := context.WithTimeout(ctx, d)
	return ctx, func() {
		if isNearlyAll(time.Since(began), d) {
			r.timeouts.CompareAndSwap(try-1, try) // commands that time out concurrently count as one try
		}
		cancel()
	}
}

// isNearlyAll reports whether a command that took so long has timed out. The server ends a command shortly before its deadline.
func isNearlyAll(took, timeout time.Duration) bool { return took > timeout-timeout/10 }
