package mongox

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver"

	"github.com/execstore/mongostore/internal/base/wait"
)

// Error codes with which MongoDB 8.3 and Atlas shed load. A mongos can report them without labels, for one write of a command.
const (
	codeRequestRateExceeded = 462
	codeSystemOverloaded    = 463
)

// IsOverloaded reports whether the server rejected a command to shed load. Like an outage, that is a transient fault. It also leaves the
// outcome of a write unknown, because the rejected command may be the driver's retry of an applied one.
func IsOverloaded(err error) bool {
	if err == nil {
		return false
	}
	// If the server rejects a connection's handshake, the error is a driver.Error, which HasCode does not recognize.
	var reply driver.Error
	for cause := err; errors.As(cause, &reply); cause = reply.Wrapped {
		if reply.Code == codeRequestRateExceeded || reply.Code == codeSystemOverloaded {
			return true
		}
	}
	var labeled mongo.LabeledError
	// Ignore the label on a network error. The driver adds it to every network error of a handshake, even if the server is
	// just down.
	isLabeled := errors.As(err, &labeled) && labeled.HasErrorLabel("SystemOverloadedError") && !mongo.IsNetworkError(err)
	return isLabeled || HasCode(err, codeRequestRateExceeded, codeSystemOverloaded)
}

const (
	minOverloadDelay = 125 * time.Millisecond
	// maxOverloadDoublings lets the delay grow to between 2 and 4 s. The driver sends each rejected command three times. With
	// that delay, a loop that normally polls once a second therefore sends no more commands than usual.
	maxOverloadDoublings = 4
)

// Backoff slows a loop down while the server is overloaded. The zero value is ready to use. It is not safe for concurrent use.
type Backoff struct{ rejections int }

// Delay returns the pause after a try that returned err. That is the loop's usual delay, unless the server is overloaded. The pause
// then doubles with each try, and is random so that the rejected callers do not return together.
func (b *Backoff) Delay(err error, usual time.Duration) time.Duration {
	if !IsOverloaded(err) {
		b.rejections = 0
		return usual
	}
	delay := minOverloadDelay << min(b.rejections, maxOverloadDoublings)
	b.rejections++
	return max(usual, delay+rand.N(delay))
}

// Wait sleeps for Delay, but leaves time for another try before ctx's deadline. It returns false if ctx is done first.
func (b *Backoff) Wait(ctx context.Context, err error, usual time.Duration) bool {
	delay := b.Delay(err, usual)
	if deadline, ok := ctx.Deadline(); ok {
		delay = min(delay, max(time.Until(deadline)/2, usual, minOverloadDelay))
	}
	return wait.For(ctx, delay)
}

// RetryWhileOverloaded calls send, which must be idempotent. Until ctx is done, it calls send again whenever the server is
// overloaded or the driver has cleared its connection pool.
func RetryWhileOverloaded(ctx context.Context, send func() error) error {
	return RetryTransient(ctx, 0, send)
}

// RetryTransient is like RetryWhileOverloaded, but during the given period it also retries after any other transient error.
//
// A worker that stores a handler's result passes the duration of its lease. If the worker gave up sooner, a short outage
// would lose the result. The handler would then run again, and its attempt would count as a crash.
func RetryTransient(ctx context.Context, period time.Duration, send func() error) error {
	var backoff Backoff
	for began := time.Now(); ; {
		err := send()
		// If an overloaded server rejects a handshake or a heartbeat, the driver clears its pool. The commands that were waiting
		// for a connection then fail with an error that IsOverloaded does not recognize.
		isPoolCleared := errors.As(err, new(driver.RetryablePoolError))
		mayRetry := IsOverloaded(err) || isPoolCleared || IsTransient(err) && time.Since(began) < period
		if !mayRetry || !backoff.Wait(ctx, err, minOverloadDelay) {
			return err
		}
	}
}
