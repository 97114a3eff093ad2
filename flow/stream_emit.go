package flow

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/runformat"
)

const maxItemBytes = 1 << 20

// Emit appends v, encoded by Config.Codec, to the stream of the run to which the step's ctx belongs; see Engine.Stream. Any
// goroutine may call it until the step's function returns, also after ctx has ended. A replay emits nothing.
//
// Emit only buffers the item, and waits while the run has 1 MiB buffered. Items are written every 50 ms, or every second with a
// custom Config.Clock, and all are durable before the step's outcome is stored. The items of a Transaction are written outside it.
// If a write fails, the step is executed again, whatever it returns, and does not use up an attempt.
//
// Returns ErrInvalid outside a step, after the step has returned, or if v cannot be encoded in 1 MiB. Any other error means that an
// earlier write has failed, for example because the lease is lost, so the step should return.
func Emit(ctx context.Context, v any) error {
	em, ok := ctx.Value(emitterKey{}).(*emitter)
	if !ok {
		return invalid("ctx", "must belong to a step")
	}
	a := em.activation
	data, err := a.encodeUntyped(a.id.run, "v", v, maxItemBytes)
	if err != nil {
		return err
	}
	return a.bufferItem(em, data)
}

type emitterKey struct{}

// emitter is one call of a step's function, which readers see as an attempt.
type emitter struct {
	activation    *activation
	step          string
	isTransaction bool
	failed        int64 // the attempt whose error was stored before Resume; 0 if it has no items

	// logWriter.mu guards these fields.
	attempt     int64 // the position of the first item; 0 until that is stored
	lastEntry   int   // the number of the emitter's last entry, counted over the activation; 0 if it has none
	hasReturned bool
}

// callEmitting calls the step's function, and then waits until its items are stored.
func (t *attempt) callEmitting(ctx context.Context) (_ payload, err error) {
	a := t.branch.activation
	em := &emitter{activation: a, step: t.name, isTransaction: t.isTransaction}
	for resumes := a.initial.Resumes[t.name]; resumes > 0 && em.failed == 0; resumes-- { // an Interceptor may have rejected an attempt
		if cp := a.history.get(runformat.StepCall(t.name, resumes-1)); cp != nil {
			em.failed = cp.streamAttempt
		}
	}
	a.beginAttempt(em)
	defer func() { // also after a panic
		var writeErr error
		if t.streamAttempt, writeErr = t.endEmitting(em); writeErr != nil {
			err = writeErr
		}
	}()
	return t.fn(context.WithValue(ctx, emitterKey{}, em))
}

// errLogBlocked restarts a transaction. One that has signalled its own run blocks the commit that creates the log.
var errLogBlocked = mongo.CommandError{Message: "the transaction delays its own items", Labels: []string{"TransientTransactionError"}}

func (em *emitter) mayBlockLog() bool { return em.isTransaction && !em.activation.stream.exists.Load() }

func (t *attempt) endEmitting(em *emitter) (attempt int64, err error) {
	a, w := em.activation, &em.activation.stream
	w.mu.Lock()
	em.hasReturned = true
	lastEntry := em.lastEntry
	w.mu.Unlock()
	if lastEntry == 0 {
		return 0, nil
	}
	if em.mayBlockLog() {
		written := make(chan struct{})
		go func() { _ = a.flushEntries(lastEntry); close(written) }()
		select {
		case <-written: // the call below returns the error
		case <-time.After(a.cfg.OpTimeout / 2):
			if em.mayBlockLog() {
				return 0, errLogBlocked
			}
		}
	}
	if err = a.flushEntries(lastEntry); err != nil {
		t.failure = err
		return 0, errItemsLost(err)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return em.attempt, nil
}

// errItemsLost hides the cause from errors.Is, so that nothing mistakes it for an error of the step's own commands.
func errItemsLost(cause error) error {
	if errors.Is(cause, errRunEnded) {
		return fmt.Errorf("%w: its items cannot be stored", ErrFinished)
	}
	return errors.New("flow: the step's items cannot be stored: " + cause.Error())
}
