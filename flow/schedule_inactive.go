package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file restarts a stopped schedule. It also updates the stored next time of a stopped or paused schedule that a deploy has changed.

// callsKeptWhenFinished returns a schedule's sleeps, from which RestartSchedule learns the next time. For other runs it returns nil.
func (r *run) callsKeptWhenFinished() (kept map[string]callState) {
	if !runformat.IsSchedule(r.ID, r.DefinitionID) {
		return nil
	}
	for name, call := range r.Calls {
		if runformat.ParseCall(name).Kind == runformat.SleepKind {
			kept = withKey(kept, name, callState{Since: call.Since})
		}
	}
	return kept
}

// readPlannedTime returns the time for which a schedule was waiting, and when that time was stored. It ignores damaged checkpoints, because
// they must not prevent RestartSchedule, which replaces them.
func (e *Engine) readPlannedTime(ctx context.Context, r *run, last time.Time) (planned, since time.Time, _ error) {
	stored, err := e.checkpoints.Read(ctx, r.generationID())
	if err != nil && !errors.Is(err, mongostore.ErrDamaged) {
		return planned, since, err
	}
	checkpoints := map[string]*checkpoint{}
	for _, cp := range stored {
		checkpoints[cp.Name] = cp
	}
	planned = plannedTime(last, r.Calls, checkpoints)
	name := runformat.SleepKind.Call(planned.Format(time.RFC3339Nano))
	if cp := checkpoints[name]; cp != nil {
		since = cp.At
	}
	return planned, cmp.Or(r.Calls[name].Since, since), nil
}

// replanIfStoppedOrPaused updates the stored next time of a stopped or paused schedule if a deploy has changed s.next. Otherwise an engine
// that continues the schedule days later would mistake its own start for the deploy, and skip the scheduled times in between.
func (s *schedule) replanIfStoppedOrPaused(ctx context.Context) error {
	read, stored, err := s.engine.inspect(ctx, s.id)
	if err == nil && read.DefinitionID == s.id && (runformat.IsFinished(read.Status) || !stored.Summary.PausedAt.IsZero()) {
		err = s.engine.update(ctx, s.id, func(r *run, _ *mongostore.Changes) error {
			if r.Generation != read.Generation { // the schedule has become active since it was read
				return errUnchanged
			}
			return s.replanIfChanged(ctx, r)
		})
	}
	if errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, mongostore.ErrDamaged) {
		return nil
	}
	return ignoreErrUnchanged(err)
}

func (s *schedule) replanIfChanged(ctx context.Context, r *run) error {
	p, _ := s.positionFromRun(r)
	planned, _, err := s.engine.readPlannedTime(ctx, r, p.last)
	if err != nil {
		return err
	}
	if planned.IsZero() || p.next.IsZero() || planned.Equal(p.next) && r.ChangedAt.IsZero() || s.hasJitter(p.last, p.next) {
		return errUnchanged
	}
	if _, hasMoved := s.findZoneUpdate(r.Zone, p, planned); hasMoved { // the schedule moves its position when it continues
		return errUnchanged
	}
	first, kind := s.reconcileWithPlannedTime(p.last, p.next, planned)
	if kind == timeMissedByOldSchedule { // planned had passed before the deploy and still needs its run, so it stays r's next time
		if !s.recordDeployTime(r, planned) {
			return errUnchanged
		}
		return nil
	}
	if kind == timeBeforeScheduleChange {
		p = s.skipTimesBeforeChange(first)
	}
	r.ChangedAt, r.ChangedNext = time.Time{}, time.Time{}
	r.setPosition(p, s.engine.now())
	if runformat.IsFinished(r.Status) {
		r.Calls = r.callsKeptWhenFinished()
	}
	return nil
}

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
	err = e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		last, isSchedule := runformat.LastScheduledTime(r.Input)
		switch {
		case r.DefinitionID != id || !isSchedule || r.Status == runformat.Done:
			return fmt.Errorf("%w: %q is a run of workflow %q, and no schedule", mongostore.ErrNotFound, id, r.DefinitionID)
		case !runformat.IsFinished(r.Status):
			return errUnchanged
		}
		planned, since, err := e.readPlannedTime(ctx, r, last)
		if err != nil {
			return err
		}
		fresh := e.newRun(id, id, r.Input)
		fresh.Calls = schedulePosition{next: planned}.pendingSleepCalls(since)
		fresh.ChosenTime, fresh.ChangedAt, fresh.ChangedNext = r.ChosenTime, r.ChangedAt, r.ChangedNext
		fresh.Zone = r.Zone
		return e.replaceRun(ctx, r, ch, fresh)
	})
	return ignoreErrUnchanged(err)
}
