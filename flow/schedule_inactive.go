package flow

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// A stopped or paused schedule has no activations. This file updates its planned time when a deploy changes its next function.

// callsKeptWhenFinished returns the sleep of a schedule, from which a restart learns the planned time. Other runs keep no calls.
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

// readPlannedTime returns the time for which a schedule was waiting, and when that plan was stored. It ignores damaged checkpoints, because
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

// replanIfStoppedOrPaused applies a changed next function to a stopped or paused schedule. Otherwise an engine that continues the schedule
// days later would assume that the change came with its own start, and skip the times since the real deploy.
func (s *schedule) replanIfStoppedOrPaused(ctx context.Context) error {
	read, stored, err := s.engine.inspect(ctx, s.id)
	if err == nil && read.DefinitionID == s.id && (runformat.IsFinished(read.Status) || !stored.Summary.PausedAt.IsZero()) {
		err = s.engine.update(ctx, s.id, "", func(r *run, _ *mongostore.Changes) error {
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
	first, kind := s.reconcileWithPlannedTime(p.last, p.next, planned)
	if kind == timeMissedByOldSchedule { // keep the old planned time, because it had passed before the deploy and still needs its run
		if !s.recordDeployTime(r, planned) {
			return errUnchanged
		}
		return nil
	}
	if kind == timeBeforeScheduleChange {
		p = s.skipTimesBeforeChange(first)
	}
	r.ChangedAt, r.ChangedNext = time.Time{}, time.Time{}
	if r.Input, r.Calls = encodeLastScheduledTime(p.last), p.pendingSleepCalls(s.engine.now()); runformat.IsFinished(r.Status) {
		r.Calls = r.callsKeptWhenFinished()
	}
	return nil
}
