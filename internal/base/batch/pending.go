package batch

import (
	"context"
	"errors"
)

var errBlocked = errors.New("timed out waiting for the command that concurrent calls share")

// reply receives the result of one request in a batch.
type reply[Value any] struct {
	done   chan struct{} // closed once result is set
	result Result[Value]
}

// PendingError reports that a request was sent in a batch whose reply has not arrived, possibly because
// another document in the batch is locked.
type PendingError[Value any] struct {
	reply *reply[Value]
	cause error
}

// Error includes the reason why Do stopped waiting.
func (e *PendingError[Value]) Error() string {
	return "the command was sent and may still be applied: " + e.cause.Error()
}

// Unwrap returns the reason why Do stopped waiting.
func (e *PendingError[Value]) Unwrap() error { return e.cause }

// Poll returns the request's result without blocking. inFlight is true, and the result is zero, if the reply
// has not arrived. A nil PendingError has a zero result and is not in flight.
func (e *PendingError[Value]) Poll() (result Result[Value], inFlight bool) {
	if e == nil {
		return result, false
	}
	select {
	case <-e.reply.done:
		return e.reply.result, false
	default:
		return result, true
	}
}

// Wait returns the request's result. If ctx is done first, the result's Err is e.
func (e *PendingError[Value]) Wait(ctx context.Context) Result[Value] {
	select {
	case <-e.reply.done:
	case <-ctx.Done():
	}
	result, inFlight := e.Poll()
	if inFlight {
		result.Err = e
	}
	return result
}
