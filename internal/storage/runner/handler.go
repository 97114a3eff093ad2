package runner

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"time"

	"github.com/execstore/mongostore/internal/base/texts"
)

// Permanent marks err as not retryable. It returns nil if err is nil.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return &permanentError{err}
}

type permanentError struct{ cause error }

func (e *permanentError) Error() string { return e.cause.Error() }
func (e *permanentError) Unwrap() error { return e.cause }

// RetryAfter wraps err to request a retry after d instead of the usual backoff.
func RetryAfter(d time.Duration, err error) error { return &retryAfterError{delay: d, cause: err} }

// Postpone is like RetryAfter, but the attempt does not count, because only a lock or an overloaded server has made it fail.
// Pass the error through LimitPostponements before acting on it.
func Postpone(d time.Duration, err error) error {
	return &retryAfterError{delay: d, cause: err, isPostponed: true}
}

// IsPostponed reports whether err was wrapped by Postpone.
func IsPostponed(err error) bool {
	retry, ok := errors.AsType[*retryAfterError](err)
	return ok && retry.isPostponed
}

// maxPostponements is how often work may be postponed before its failures count as attempts. It must outlast the locks
// of an abandoned transaction, which last up to 90 s; each postponement lasts at least 5 s.
//
// The limit is a count and not a duration. A duration could elapse during an earlier error's backoff, a pause or an
// outage, and the first lock after that would already count as a failure.
const maxPostponements = 20

// LimitPostponements keeps work from being postponed forever. If err comes from Postpone, it increments count, which
// the caller stores with the work, and returns err. Once count has reached maxPostponements, it instead returns an
// error that counts as a failed attempt, and whose backoff is at least as long as the postponement. Other errors are
// returned unchanged.
func LimitPostponements(count *int, err error) error {
	retry, ok := errors.AsType[*retryAfterError](err)
	if !ok || !retry.isPostponed {
		return err
	}
	if *count >= maxPostponements {
		return &retryAfterError{delay: retry.delay, cause: err, allowsLongerBackoff: true}
	}
	*count++
	return err
}

type retryAfterError struct {
	isPostponed         bool
	allowsLongerBackoff bool
	delay               time.Duration
	cause               error
}

func (e *retryAfterError) Error() string {
	if e.cause == nil {
		return "again in " + e.delay.String()
	}
	return e.cause.Error()
}

func (e *retryAfterError) Unwrap() error { return e.cause }

// IsPermanent reports whether err's chain contains a Permanent error and no RetryAfter error.
func IsPermanent(err error) bool {
	return errors.As(err, new(*permanentError)) && !errors.As(err, new(*retryAfterError))
}

// HasRetryAfter reports whether err was wrapped by RetryAfter.
func HasRetryAfter(err error) bool { return errors.As(err, new(*retryAfterError)) }

// Counted marks a non-nil err as a failed attempt even if the handler's ctx has ended. For an unmarked error, the relay
// would then release the entry without counting the attempt.
func Counted(err error) error { return countedError{err} }

type countedError struct{ error }

func (e countedError) Unwrap() error { return e.error }

// IsCounted reports whether err was wrapped by Counted.
func IsCounted(err error) bool { return errors.As(err, new(countedError)) }

// CallGuarded calls a user callback, waits for it, and logs any panic. The callback runs in its own
// goroutine, so that a call of runtime.Goexit cannot end the caller's goroutine.
func CallGuarded(logger *slog.Logger, name string, f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer func() {
			if p := recover(); p != nil {
				logger.Error("mongostore: "+name+" panicked", "panic", fmt.Sprint(p), texts.StackKey, string(debug.Stack()))
			}
		}()
		f()
	}()
	<-done
}

// GoexitMessage is the error text for a handler that called runtime.Goexit.
const GoexitMessage = "the handler called runtime.Goexit"

// CallHandler runs handler in its own goroutine and waits for it. It returns an error if the handler panics
// or calls runtime.Goexit, as t.FailNow does.
func CallHandler(logger *slog.Logger, id string, handler func() error) (err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		returned := false
		defer func() {
			p := recover()
			switch {
			case p != nil:
				logger.Error("mongostore: a handler panicked", "entry", id, "panic", fmt.Sprint(p), texts.StackKey, string(debug.Stack()))
				err = fmt.Errorf("panic: %v", p)
			case !returned:
				err = errors.New(GoexitMessage)
			}
		}()
		if err = handler(); err != nil {
			_ = err.Error() // call the error's methods now, while a panic in them can still be recovered
			_ = errors.Is(err, context.Canceled)
			_ = IsPermanent(err)
		}
		returned = true
	}()
	<-done
	return err
}
