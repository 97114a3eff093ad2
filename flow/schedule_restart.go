package flow

import (
	"context"
	"fmt"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// RestartSchedule continues a schedule that Cancel or Terminate has stopped. name is the one that was passed to Schedule; this
// engine need not have the schedule. The past times that have no run yet count as missed: the latest gets a run, and so do
// those within ScheduleOptions.CatchUp. If the schedule is not stopped, RestartSchedule does nothing. It does not end a pause;
// use the Resume method of Engine.Store for that.
//
// Returns ErrNotFound if no schedule has this name. Returns ErrInvalid if name is invalid or ctx has an open transaction.
func (e *Engine) RestartSchedule(ctx context.Context, name string) error {
	id := runformat.SchedulePrefix + name
	if err := validateName("name", name); err != nil {
		return err
	}
	ctx, err := rejectOpenTransaction(ctx)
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
		case !runformat.IsFinished(r.Status):
			return errUnchanged
		}
		replaced = r.generationID()
		planned, since, err := e.readPlannedTime(ctx, r, last)
		if err != nil {
			return err
		}
		fresh := e.newRun(id, id, r.Input)
		fresh.Calls = schedulePosition{next: planned}.pendingSleepCalls(since)
		fresh.ChosenTime, fresh.ChangedAt, fresh.ChangedNext = r.ChosenTime, r.ChangedAt, r.ChangedNext
		return e.replaceRun(ctx, r, ch, fresh)
	})
	if err == nil {
		e.cleanUpAfterRerun(ctx, restarted, replaced)
	}
	return ignoreErrUnchanged(err)
}
