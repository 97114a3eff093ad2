package flow

import (
	"context"
	"errors"
	"fmt"
	"iter"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// ErrItemsExpired is yielded by Engine.Stream if the next item was deleted because it is older than Options.Retention, or if
// the given position is not from the run's stream, as after the run was deleted and its ID used again.
var ErrItemsExpired = runlog.ErrItemsExpired

// Item is an element of a run's stream: a value that a step has passed to Emit, or a notice that such values are void.
//
// A reader that collects values by Attempt, and drops them at Discard, ends up with the values of the attempts whose results
// were stored. A step without a result keeps at most the values of its last attempt.
type Item struct {
	// Position rises by 1 with each item, also across ContinueAsNew and StartOptions.Rerun. Each stream begins at its own random number,
	// so a position of a deleted run is not valid for a new run with that ID. It is positive and below 2^53, so JavaScript can hold it.
	Position int64
	// Attempt identifies the call of the step's function that emitted the value. It is the Position of that call's first value.
	Attempt int64
	// Step is the name of the step.
	Step string
	// Discard means that this item has no value, and that the earlier items with the same Attempt are void, usually because the step
	// is being retried. It precedes the values of the step's next attempt.
	Discard bool

	engine *Engine
	runID  string
	data   payload
}

// Decode decodes the item's value into v. Returns ErrDamaged if Discard is set or the value does not decode.
func (i Item) Decode(v any) error {
	return i.engine.decodeStored(i.runID, fmt.Sprint("item ", i.Position), i.data, v)
}

func (e *Engine) newItem(runID string, i runlog.Item) Item {
	return Item{Position: i.Position, Attempt: i.Attempt, Step: i.Step, Discard: i.Discard, engine: e, runID: runID, data: i.Data}
}

// Stream yields the items of a run whose Position is above after, in order and only once they are durable. It waits for more, also while
// the server is unavailable, and ends when the run has finished and all its items are yielded. It needs neither Run nor write access.
//
// To reconnect, pass the last Position received. An after of 0 begins at the oldest item that is still stored, and -n begins with the
// latest n items, so -1 gives the current progress. Neither yields items from before the latest rerun. A reader must handle Item.Discard,
// which voids the items of a failed attempt. See docs/flow/streams.md#reading.
//
// An error is the last element: ErrNotFound if the run does not exist or is deleted, ErrItemsExpired if the next item is gone, ErrDamaged
// if stored data cannot be read, or ctx's error. It is ErrInvalid if id is invalid, or ctx has an open transaction or belongs to a step.
func (e *Engine) Stream(ctx context.Context, id string, after int64) iter.Seq2[Item, error] {
	return func(yield func(Item, error) bool) {
		if ctx.Value(stepContextKey{}) != nil {
			yield(Item{}, invalid("ctx", "belongs to a step, which must not wait for a run"))
			return
		}
		ctx, err := validateIDAndContext(ctx, id)
		if err == nil {
			err = e.streams.Follow(ctx, id, after, func(item runlog.Item) bool { return yield(e.newItem(id, item), nil) })
		}
		if err != nil {
			yield(Item{}, err)
		}
	}
}

const maxStreamItemBytes = 1 << 20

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
	em, ok := ctx.Value(emitterContextKey{}).(stepEmitter)
	if !ok {
		return invalid("ctx", "must belong to a step")
	}
	a := em.activation
	data, err := a.encodeUntyped("v", v, maxStreamItemBytes)
	if err != nil {
		return err
	}
	switch err := em.emitter.Emit(data); {
	case errors.Is(err, runlog.ErrStepReturned):
		return invalid("ctx", "belongs to a step that has returned")
	case err != nil:
		return newItemsLostError(err)
	}
	return nil
}

type emitterContextKey struct{}

type stepEmitter struct {
	activation *activation
	emitter    *runlog.Emitter
}

// callWithEmitter calls the step's function, and then waits until its items are stored.
func (t *attempt) callWithEmitter(ctx context.Context) (_ payload, err error) {
	a := t.branch.activation
	var failed int64
	// If Resume has reopened the step, find its latest failure that emitted items, so that the new attempt discards those items.
	for resumes := a.initial.Resumes[t.name]; resumes > 0 && failed == 0; resumes-- {
		if cp := a.history.Get(runformat.StepCall(t.name, resumes-1)); cp != nil {
			failed = cp.StreamAttempt
		}
	}
	em := a.stream.BeginAttempt(t.name, t.isTransaction, failed)
	defer func() { // deferred, so that the items are stored even if the step panics
		var writeErr error
		if t.streamAttemptID, writeErr = em.End(); errors.Is(writeErr, runlog.ErrLogBlocked) {
			// Creating the stream writes to the run's document, which the step's transaction has locked if it has signalled its own run. The error
			// label below makes that transaction abort and retry, so that the stream can be created.
			err = mongo.CommandError{Message: writeErr.Error(), Labels: []string{"TransientTransactionError"}}
		} else if writeErr != nil {
			t.errEndingActivation = writeErr
			err = newItemsLostError(writeErr)
		}
	}()
	return t.fn(context.WithValue(ctx, emitterContextKey{}, stepEmitter{a, em}))
}

// newItemsLostError reports a failed write of items. It does not wrap cause, or a Transaction would mistake cause for an error of its own
// commands.
func newItemsLostError(cause error) error {
	if errors.Is(cause, runlog.ErrRunEnded) {
		return fmt.Errorf("%w: its items cannot be stored", ErrFinished)
	}
	return errors.New("flow: the step's items cannot be stored: " + cause.Error())
}

// closeStream stores the buffered items, and discards those of the attempts whose results were not stored.
func (a *activation) closeStream(o outcome) error {
	if err := a.stream.Flush(); err != nil || !a.stream.LogExists() || a.hasFailed() && !o.returned {
		return nil // if the activation has failed, commitOutcome reports that, and the next activation discards the items
	}
	checkpointOf := func(step string) *checkpoint {
		if cp := a.history.Get(step); cp != nil && cp.Role == runformat.UndoRole { // for an undo, step is already the checkpoint's name
			return cp
		}
		return a.history.Get(runformat.StepCall(step, a.initial.Resumes[step]))
	}
	return a.stream.Resolve(checkpointOf, o.returned)
}

// HasEnded implements runlog.Host, together with CheckLease, CommitOrigin, Fail and WriteContext.
func (a *activation) HasEnded() bool { return a.ctx.Err() != nil }

func (a *activation) CheckLease(ctx context.Context) error {
	state, err := a.leases.CheckRun(ctx, a.initial)
	if err == nil && state.LeaseToken != a.event.Token {
		return mongostore.ErrLeaseLost
	}
	return err
}

func (a *activation) CommitOrigin(ctx context.Context) error {
	err := a.view.commitIf(func(r *run) bool {
		r.Stream = runformat.NewStream(a.initial.Generation)
		return true
	})
	if errors.Is(err, runlog.ErrRunEnded) || err != nil && a.isPastStopTimeout() {
		return a.commitOriginAfterStop(ctx)
	}
	return err
}

// commitOriginAfterStop creates the stream if a step emits its first item after Terminate or StopTimeout. view.commitIf fails by then.
func (a *activation) commitOriginAfterStop(ctx context.Context) error {
	for {
		var r run
		err := a.leases.LoadCurrent(ctx, a.initial.ID, &r)
		if errors.Is(err, mongostore.ErrNotFound) || err == nil && r.Generation != a.initial.Generation {
			return runlog.ErrRunEnded
		}
		if err == nil {
			r.Stream = runformat.NewStream(a.initial.Generation)
			err = a.leases.CommitUnderLease(ctx, &r, a.event.Token, false)
		}
		if !errors.Is(err, mongostore.ErrConflict) {
			return err
		}
	}
}
