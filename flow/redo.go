package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Redo gives a run that is FAILED, or that StartOptions.Timeout has cancelled, another try. If Resume accepts the run, Redo resumes it.
// Otherwise the run begins again as a new Period, with the input of the failed period, its start options and its whole timeout. It gets the
// signals of that period again, read and unread. Every step and child then executes again with a new IdempotencyKey, so the effects of
// ordinary steps are repeated.
//
// Redo needs no registered workflow and no pause, and a paused run stays paused. It takes effect with one commit. After a database error,
// repeat the call. If the first call was applied and the run has failed again since, that redoes the run once more. See
// docs/flow/redo-and-rewind.md#redo.
//
// Returns ErrConflict, with the remedy, if the run has not failed, is a child, belongs to a schedule, or has changed during the call. It
// also does so if the run would begin again, and one of these applies:
//   - The run or a descendant has an action that was not undone and has not failed.
//   - A descendant is unfinished, was deleted or has continued as new.
//   - Cancel was called for the run, or an engine may still be executing it.
//   - The run has received more signals than it can hold.
//
// Returns ErrNotFound if the run does not exist, and ErrInvalid if id is invalid or ctx has an open transaction.
func (e *Engine) Redo(ctx context.Context, id string) error {
	plan, err := engineControl{e}.PlanRedo(ctx, id)
	if err != nil {
		return err
	}
	return engineControl{e}.RedoAsPlanned(ctx, id, plan)
}

// PlanRedo implements runquery.Control.
func (e engineControl) PlanRedo(ctx context.Context, id string) (runquery.RedoPlan, error) {
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return runquery.RedoPlan{}, err
	}
	var plan runquery.RedoPlan
	err = e.confirmIfEnded(ctx, id, func() error {
		r := new(run)
		if err := e.runs.Load(ctx, id, r); err != nil {
			return err
		}
		d, err := e.planRedo(ctx, r)
		if reason, isRefused := errors.AsType[runquery.Refusal](err); isRefused {
			plan = runquery.RedoPlan{Reason: string(reason), Version: r.Version}
			return errOtherState // a stale read may hide that the run has failed
		}
		if err == nil {
			plan = runquery.RedoPlan{Kind: d.kind, Repeats: d.repeatedSteps(), Version: r.Version}
		}
		return err
	})
	if err = ignoreErrUnchanged(err); err != nil {
		return runquery.RedoPlan{}, err
	}
	return plan, nil
}

// RedoAsPlanned implements runquery.Control. It makes all checks again, because plan may come from a form, and because a descendant can
// change without a new version of the run.
func (e engineControl) RedoAsPlanned(ctx context.Context, id string, plan runquery.RedoPlan) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	if plan.Kind == runquery.RedoRefused {
		return runquery.Refusal(cmp.Or(plan.Reason, fmt.Sprintf("the redo of run %q was refused; preview it again", id)))
	}
	r := new(run)
	var resumed []stepOrChildRef
	err = e.updateInto(ctx, id, r, mongostore.UpdateOptions{}, func(r *run, ch *mongostore.Changes) error {
		if r.Version != plan.Version {
			return errOtherState
		}
		switch d, err := e.planRedo(ctx, r); {
		case err != nil:
			return err
		case d.kind != plan.Kind:
			return errOtherState
		case d.kind == runquery.RedoBeginsAgain:
			return d.beginAgain(ctx, r, ch)
		}
		resumed = r.failedCalls()
		r.reopen(ch, e.now())
		return nil
	})
	if errors.Is(err, errOtherState) {
		return refuse("run %q has changed since the redo was planned, and may have been redone; check it before you redo it again", id)
	}
	if err == nil && !r.lacksSlot() { // as in resumeFinished
		e.resumeChildren(ctx, r, resumed)
	}
	return err
}

// beginAgain moves r to a new generation without checkpoints. The caller's commit stores the generation together with its signals, so no
// crash can separate the two. The only earlier write keeps the input of the failed period, and is harmless if no commit follows.
func (d *redo) beginAgain(ctx context.Context, r *run, ch *mongostore.Changes) error {
	old := d.run
	next := d.newGeneration(old.Input)
	stream, err := d.streams.AfterRewind(ctx, d.history.ID, old.Stream, d.stored)
	if err != nil {
		return err
	}
	if stream.Exists() {
		stream.Generation = next.Generation
	}
	next.SignalsBefore = old.SignalsBefore
	next.UnreadBefore = old.UnreadBefore
	r.restoreStartOptions(next.Generation)
	r.endPeriod(runformat.EndedByRedo, next.Generation, len(d.stored), maxKeptPeriods, d.now())
	r.GenerationState = next
	r.Restarts++ // gives the children new IDs, so the old ones remain as the record of their undos
	r.Redone = d.record(next.Generation)
	r.Signals = d.signals
	r.Stream = stream
	r.forgetFailedPeriod()
	r.beginOrDelay(ch, d.clock.Now())
	return new(inputKeeper).keep(ctx, d.queue, old, r)
}

// restoreStartOptions resets the options that can change during a run, and keeps the first ones for the generation next. A run that has
// continued as new keeps its labels, because the periods that have set them are not repeated.
func (r *run) restoreStartOptions(next bson.ObjectID) {
	_, opts, _ := r.firstArguments()
	isKnown := r.knowsFirstInput()
	r.Timeout = opts.Timeout
	if isKnown && r.FirstInput.Size() == 0 {
		r.Labels = opts.Labels
	}
	r.FirstOptions = runformat.FirstOptions{}
	if isKnown {
		opts.ValidIn = next
		r.FirstOptions = opts
	}
}

// forgetFailedPeriod clears what a failed period has left outside its GenerationState.
func (r *run) forgetFailedPeriod() {
	r.Result = payload{}
	r.Published = nil
	r.Deadline = time.Time{}
	r.Cancel = false
	r.TimedOut = false
	r.Cancelled = cancellation{}
	r.CancelReceipt = runformat.CancelReceipt{}
	r.Rewound = runformat.Rewind{}
	r.Exceptions = runformat.Exceptions{}
	r.HasOldTickets = false
	r.dropTickets(func(ticket) bool { return true })
}
