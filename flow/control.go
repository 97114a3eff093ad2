package flow

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

func (r *run) finishedError() error { return fmt.Errorf("%w: %q is %s", ErrFinished, r.ID, r.Status) }

// Cancel asks a run to stop. One call in each branch that has not ended then returns ErrCancelled. Later calls work, so that the function
// can clean up. If it returns an error, the engine undoes its open actions. The attached children are cancelled too; see StartChild
// and RunChild.
//
// An executing run notices the request within about a second. If the function makes no call after that, the run finishes normally. A
// running step is interrupted only if it is StepOptions.Interruptible, and a step that a crashed process may have begun is attempted again
// first.
//
// A second Cancel changes nothing. If the function ignores ErrCancelled, the run continues, and Terminate is the way to end it. See
// docs/flow/cancellation.md#how-a-run-is-cancelled.
//
// Returns ErrNotFound if the run does not exist, and ErrFinished if it has finished. Returns ErrInvalid if id is invalid or ctx has an open
// transaction.
func (e *Engine) Cancel(ctx context.Context, id string) error { return e.CancelWith(ctx, id, "") }

// CancelWith is like Cancel, and stores a reason for Context.Cancellation and for operators. Only the first cancellation's reason is kept.
// Returns the errors of Cancel, and ErrInvalid unless reason is UTF-8 without NUL, of at most 1,024 bytes.
func (e *Engine) CancelWith(ctx context.Context, id, reason string) error {
	return engineControl{e}.CancelIf(ctx, id, reason, func(string, string, *runformat.State) error { return nil })
}

// cancel cancels a run of q. It first calls prepare with the run, and changes nothing if prepare returns an error.
func (e *Engine) cancel(ctx context.Context, q *queue, id, reason string, prepare func(*run) error) error {
	r := new(run)
	err := q.updateInto(ctx, id, r, mongostore.UpdateOptions{}, func(r *run, ch *mongostore.Changes) error {
		if err := prepare(r); err != nil {
			return err
		}
		r.clearSignalStartFlags()
		r.markCancelled(e.now(), reason)
		r.CancelledAfterTimeout = r.TimedOut || r.isPastDeadline(e.now())
		if !r.finishIfCancelledBeforeStart(ch) {
			r.forceWake(ch)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if runformat.IsFinished(r.Status) {
		e.warnOfUnreadSignals(r, r.Signals)
		e.announceFinishedRun(q, r)
	}
	e.tryCancelChildren(ctx, r.childCancellation(), parentCancelled)
	return nil
}

// finishIfCancelledBeforeStart finishes a cancelled run whose function has never been called, and reports whether it did.
func (r *run) finishIfCancelledBeforeStart(ch *mongostore.Changes) bool {
	isUnbegun := r.Cancel && (r.isDelayed() || r.WasNeverAdmitted(r.Status, r.ActivePath))
	if isUnbegun {
		r.finish(ch, runformat.Cancelled, ErrCancelled.Error())
	}
	return isUnbegun
}

func validateIDAndContext(ctx context.Context, id string) (context.Context, error) {
	if err := validateName("id", id); err != nil {
		return nil, err
	}
	return rejectOpenTransaction(ctx)
}

// Terminate makes a run FAILED at once, with reason as its error. The function gets no chance to compensate. A
// running step is interrupted only if it is StepOptions.Interruptible, and the run may begin further steps for up to a second.
// A child notifies its parent, and a run frees its slots, once its running steps have returned. The run's attached
// children are cancelled, so they do compensate. The run's own open actions are logged, and not undone.
//
// Returns ErrNotFound if the run does not exist, and ErrFinished if it has finished. Returns ErrInvalid if id is invalid or ctx has an open
// transaction.
func (e *Engine) Terminate(ctx context.Context, id, reason string) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	var terminated *run
	err = e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		terminated = r
		if runformat.IsFinished(r.Status) {
			return r.finishedError()
		}
		r.finish(ch, runformat.Failed, encodeFailure("", cmp.Or(reason, "terminated")))
		r.clearSignalStartFlags()
		r.childCancellation().emitEvent(ch)
		return e.ackAllEntries(ctx, id, ch) // a run with pending events or dead letters would never be purged
	})
	if err != nil {
		return err
	}
	e.nudgeLimitsIfChanged(&terminated.Header, terminated.Tickets, nil, nil)
	e.announceFinishedRun(e.queue, terminated)
	e.tryCancelChildren(ctx, terminated.childCancellation(), parentEnded)
	unread, _ := e.unreadSignals(ctx, terminated) // unread only feeds a warning, so ignore an error, which at worst overcounts the signals
	e.warnOfUnreadSignals(terminated, unread)
	e.warnOfOpenActions(ctx, terminated)
	return nil
}

// ackAllEntries makes ch remove the run's events and dead letters, except those that cancel the children of an earlier generation.
func (q *queue) ackAllEntries(ctx context.Context, id string, ch *mongostore.Changes) error {
	stored, err := q.runs.Inspect(ctx, id)
	if err == nil {
		ch.Acks = slices.DeleteFunc(pendingAndDeadEntries(stored), admin.CancelsChildren)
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

// Delete removes a finished run and its checkpoints, which frees the ID. If deleting the checkpoints fails, Delete
// returns the error, and an engine deletes them at most about a week after Options.Retention has passed. Children stay; see Erase.
//
// Returns ErrNotFound if the run does not exist.
// Returns ErrConflict if the run is unfinished, or has yet to notify its parent, cancel its children or free a slot.
// Returns ErrInvalid if id is invalid or ctx has an open transaction.
func (e *Engine) Delete(ctx context.Context, id string) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	r, err := e.checkDeletable(ctx, id)
	if err != nil {
		return err
	}
	if err := e.runs.Delete(ctx, id, r.Version); err != nil {
		return err
	}
	return e.orphanCleaner.DeleteRun(ctx, id, &r.State)
}

// checkDeletable reads a run as inspect does, and returns ErrConflict if the run or its relatives still need its document.
func (q *queue) checkDeletable(ctx context.Context, id string) (*run, error) {
	r, stored, err := q.inspect(ctx, id)
	switch {
	case err != nil:
		return nil, err
	case !runformat.IsFinished(r.Status):
		return nil, fmt.Errorf("%w: run %q is %s; cancel or terminate it first", mongostore.ErrConflict, id, r.Status)
	case slices.ContainsFunc(pendingAndDeadEntries(stored), isNotifyEvent):
		return nil, fmt.Errorf("%w: run %q has yet to notify its parent", mongostore.ErrConflict, id)
	case admin.HasChildrenToCancel(stored):
		return nil, fmt.Errorf("%w: run %q has yet to cancel its children", mongostore.ErrConflict, id)
	}
	keepsSlots, err := q.stillHoldsSlots(ctx, r)
	if keepsSlots {
		err = fmt.Errorf("%w: run %q keeps a slot of a limit until its steps have returned or its lease has expired", mongostore.ErrConflict, id)
	}
	return r, err
}

func isNotifyEvent(entry mongostore.Entry) bool {
	event, ok := entry.(mongostore.OutboxEntry)
	return ok && string(event.Event) == notifyEvent
}
