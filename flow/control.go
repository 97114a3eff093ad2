package flow

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/execstore/mongostore"
)

// Signal sends a payload to a run, for a WaitForSignal with the same name. The run need not be waiting yet.
// Signal joins an open transaction in ctx.
//
// A key that is not empty deduplicates the signal: if it is among the run's latest 1,000 keys, under any name,
// Signal does nothing and returns nil, even if the run has finished since. After ErrUnknownOutcome, repeat the
// call with the same key.
//
// Returns ErrNotFound, ErrFinished or ErrTooManySignals.
// Returns ErrInvalid if an argument is invalid, together with ErrTooLarge if payload exceeds 1 MiB when encoded.
func (e *Engine) Signal(ctx context.Context, id, name string, payload any, key string) error {
	if err := cmp.Or(validateName("id", id), validateName("name", name), validateName("key", cmp.Or(key, "none"))); err != nil {
		return err
	}
	encoded, err := e.encodeSignal(id, payload)
	if err != nil {
		return err
	}
	return e.update(ctx, id, key, func(r *run, ch *mongostore.Changes) error {
		size := encoded.size()
		for _, unread := range r.Signals {
			size += unread.Payload.size()
		}
		switch {
		case isFinished(r.Status):
			return r.finishedError()
		case len(r.Signals) >= maxUnreadSignals || size > maxUnreadSignalBytes:
			return fmt.Errorf("%w: run %q", ErrTooManySignals, id)
		}
		r.LastSignal++
		r.Signals = append(r.Signals, signal{Number: r.LastSignal, Name: name, Payload: encoded})
		if r.waitsForSignal(name) {
			r.wake(ch)
		}
		return nil
	})
}

func (r *run) finishedError() error { return fmt.Errorf("%w: %q is %s", ErrFinished, r.ID, r.Status) }

// Cancel asks a run to stop. One call in each open branch then returns ErrCancelled. Later calls work, so that the
// function can undo its effects; see also StepOptions.IgnoreCancel. If no call follows, the run finishes normally.
// A second Cancel changes nothing.
//
// A running step is not interrupted, and delays the compensation of other branches. A step that a crashed process may
// have begun is attempted again first, so a run that is cancelled before it begins still runs its first step. Children
// are not cancelled with their parent.
//
// Returns ErrNotFound or ErrFinished. Returns ErrInvalid if id is invalid or ctx has an open transaction.
func (e *Engine) Cancel(ctx context.Context, id string) error {
	ctx, err := checkIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	return e.update(ctx, id, "", func(r *run, ch *mongostore.Changes) error {
		if isFinished(r.Status) {
			return r.finishedError()
		}
		r.Cancel = true
		r.interrupt(ch)
		return nil
	})
}

func checkIDAndContext(ctx context.Context, id string) (context.Context, error) {
	if err := validateName("id", id); err != nil {
		return nil, err
	}
	return withoutTransaction(ctx)
}

// Terminate makes a run FAILED at once, with reason as its error. The function gets no chance to compensate. A
// running step is not interrupted, and the run may begin further steps for up to a second. A child notifies its
// parent once its running steps have returned.
//
// Returns ErrNotFound or ErrFinished. Returns ErrInvalid if id is invalid or ctx has an open transaction.
func (e *Engine) Terminate(ctx context.Context, id, reason string) error {
	ctx, err := checkIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	var terminated *run
	err = e.update(ctx, id, "", func(r *run, ch *mongostore.Changes) error {
		if terminated = r; isFinished(r.Status) {
			return r.finishedError()
		}
		stored, err := e.runs.Inspect(ctx, id)
		if err != nil {
			return err
		}
		ch.Acks = pendingAndDeadEntries(stored) // they would prevent the purge
		r.finish(ch, statusFailed, storable(cmp.Or(reason, "terminated")))
		return nil
	})
	if err == nil {
		e.waiters.notify(terminated)
	}
	return err
}

func pendingAndDeadEntries(stored *mongostore.Inspection) (entries []mongostore.Entry) {
	for _, event := range stored.Outbox {
		entries = append(entries, event)
	}
	return append(entries, deadEntries(stored)...)
}

func deadEntries(stored *mongostore.Inspection) (entries []mongostore.Entry) {
	for _, letter := range stored.Dead {
		entries = append(entries, letter.Entry)
	}
	return entries
}

// Resume retries a run now. It ends the backoff of a failing step or a blocked run, and continues a run that was
// dead-lettered because it kept crashing its process. For any other unfinished run it does nothing. It does
// not end a pause; use the Resume method of Engine.Store for that.
//
// Resume also reopens a FAILED run and retries its failed steps, with the same idempotency keys. The run must have no
// parent, and its function must have returned the *StepError of those steps, wrapped or not, without making another
// call. Otherwise the run could repeat work that it has already undone, and Resume returns ErrFinished.
//
// Returns ErrNotFound or ErrFinished. Returns ErrInvalid if id is invalid or ctx has an open transaction.
func (e *Engine) Resume(ctx context.Context, id string) error {
	ctx, err := checkIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	stored, err := e.runs.Inspect(ctx, id)
	if err != nil {
		return err
	}
	requeued, err := e.runs.Requeue(ctx, deadEntries(stored)...)
	if err != nil || requeued > 0 {
		return err
	}
	return e.update(ctx, id, "", func(r *run, ch *mongostore.Changes) error {
		if isFinished(r.Status) {
			return r.reopen(ch)
		}
		r.endBackoffs()
		if r.Status != statusWaiting {
			r.RetryRequests++
			r.interrupt(ch)
		}
		return nil
	})
}

// reopen gives each failed step a new checkpoint name, so that one commit suffices and nothing is deleted.
func (r *run) reopen(ch *mongostore.Changes) error {
	if len(r.FailedSteps) == 0 {
		return fmt.Errorf("%w, and only a run that ended with a failed step can be resumed", r.finishedError())
	}
	if r.Resumes == nil {
		r.Resumes = map[string]int{}
	}
	for _, name := range r.FailedSteps {
		r.Resumes[name]++
	}
	r.FailedSteps = nil
	r.activate(ch)
	return nil
}

// Delete removes a finished run and its checkpoints, which frees the ID. If deleting the checkpoints fails, Delete
// returns the error, and an engine deletes them at most about a week after Options.Retention has passed.
//
// Returns ErrNotFound, or ErrConflict if the run is unfinished or has yet to notify its parent.
// Returns ErrInvalid if id is invalid or ctx has an open transaction.
func (e *Engine) Delete(ctx context.Context, id string) error {
	ctx, err := checkIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	r, stored, err := e.inspect(ctx, id)
	switch {
	case err != nil:
		return err
	case !isFinished(r.Status):
		return fmt.Errorf("%w: run %q is %s; cancel or terminate it first", mongostore.ErrConflict, id, r.Status)
	case slices.ContainsFunc(pendingAndDeadEntries(stored), isNotifyEvent):
		return fmt.Errorf("%w: run %q has yet to notify its parent", mongostore.ErrConflict, id)
	}
	if err := e.runs.Delete(ctx, id, r.Version); err != nil {
		return err
	}
	return e.orphans.delete(ctx, r.generationID())
}

func isNotifyEvent(entry mongostore.Entry) bool {
	event, ok := entry.(mongostore.OutboxEntry)
	return ok && string(event.Event) == notifyEvent
}
