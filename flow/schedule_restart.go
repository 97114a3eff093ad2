package flow

import (
	"context"
	"fmt"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// RestartSchedule continues a schedule that Cancel or Terminate has stopped. name is the one that was passed to Schedule; this
// engine need not have the schedule. The times that have passed meanwhile count as missed: the latest gets a run, and so do
// those within ScheduleOptions.CatchUp. If the schedule is not stopped, RestartSchedule does nothing. It does not end a pause;
// use the Resume method of Engine.Store for that.
//
// Returns ErrNotFound if no schedule has this name. Returns ErrInvalid if name is invalid or ctx has an open transaction.
func (e *Engine) RestartSchedule(ctx context.Context, name string) error {
	id := runformat.SchedulePrefix + name
	if err := validateName("name", name); err != nil {
		return err
	}
	ctx, err := withoutTransaction(ctx)
	if err != nil {
		return err
	}
	var replaced generationID
	restarted := new(run)
	err = e.updateInto(ctx, id, restarted, mongostore.UpdateOptions{}, func(r *run, ch *mongostore.Changes) error {
		last, isSchedule := runformat.LastScheduledTime(r.Input)
		switch {
		case r.DefinitionID != id || !isSchedule || r.Status == runformat.Done:
			return fmt.Errorf("%w: %q is a run of workflow %q, and no schedule", mongostore.ErrNotFound, id, r.DefinitionID)
		case !isFinished(r.Status):
			return errUnchanged
		}
		replaced = r.generationID()
		h, err := e.checkpoints.readHistory(ctx, replaced, nil)
		if err != nil {
			return err
		}
		fresh := e.newRun(id, id, r.Input)
		fresh.Calls = schedulePosition{next: plannedTime(last, r.Calls, h.byName)}.calls(e.now())
		fresh.ChosenTime, fresh.ChangedAt = r.ChosenTime, r.ChangedAt
		return e.replace(ctx, r, ch, fresh)
	})
	if err == nil {
		e.afterRerun(ctx, restarted, replaced)
	}
	return unlessUnchanged(err)
}

// callsAfterEnd returns the calls that a finished run keeps. A schedule keeps its plan, so that a restart detects a changed next.
func (r *run) callsAfterEnd() (kept map[string]callState) {
	if !runformat.IsSchedule(r.ID, r.DefinitionID) {
		return nil
	}
	for name, call := range r.Calls {
		if strings.HasPrefix(name, sleepPrefix) {
			kept = withKey(kept, name, callState{Since: call.Since})
		}
	}
	return kept
}
