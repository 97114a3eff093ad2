package flow

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A schedule's own run needs a worker. If all workers are busy and their engine then stops, the next engine cannot tell that
// the overdue times passed while an engine was running, and would skip them. So Run also starts overdue runs without a worker.
// It does not do so with SkipOverlap, where only the lease holder may choose which run to start. Overdue times then count as missed.

// startOverdueRunsUntilDone checks the schedules until ctx ends. It does not query the database until a scheduled time has passed.
func (e *Engine) startOverdueRunsUntilDone(ctx context.Context) {
	interval := min(cmp.Or(e.opts.PollEvery, time.Second), time.Second)
	for len(e.schedules) > 0 {
		overdueAt := e.now() // taken before the wait, so that the schedule's own run has one interval to start the runs itself
		if !wait.For(ctx, interval) {
			return
		}
		for _, s := range e.schedules {
			if err := s.startOverdueRuns(ctx, overdueAt); err != nil && ctx.Err() == nil {
				e.log.Warn("flow: failed to start the overdue runs of a schedule; will retry", "run", s.id, "error", err)
			}
		}
	}
}

func (s *schedule) setNextOverdueCheck(at time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nextOverdueCheck = at
}

// startOverdueRuns starts a schedule's due runs without a worker, if the schedule's next time is still at or before overdueAt.
func (s *schedule) startOverdueRuns(ctx context.Context, overdueAt time.Time) error {
	s.mu.Lock()
	expected := schedulePosition{next: s.nextOverdueCheck}
	s.mu.Unlock()
	if s.opts.SkipOverlap || !expected.isDue(overdueAt) {
		return nil
	}
	r, err := s.loadIfActive(ctx)
	if err != nil {
		return err
	}
	if r != nil {
		p, agrees := s.positionFromRun(r)
		planned := plannedTime(p.last, r.Calls, nil)
		if _, hasMoved := s.findZoneUpdate(r.Zone, p, planned); hasMoved {
			return s.storeBusyPeriod(ctx, p.last)
		}
		kind := timeOnSchedule
		if !agrees {
			p.next, kind, agrees = s.firstTimeAfterDeploy(r, p)
		}
		switch {
		case agrees && p.isDue(overdueAt):
			var bug *bugError
			if err := s.startDueRunsAndAdvance(ctx, r, p.next, kind); !errors.As(err, &bug) { // the schedule's own run reports bugs
				return err
			}
		case agrees:
			expected = p
		case planned.IsZero(), r.Blocked.Pending:
		case !planned.After(overdueAt):
			return s.storeBusyPeriod(ctx, p.last)
		case planned.Before(s.positionAt(overdueAt).next):
			expected.next = planned
		}
	}
	for expected.isDue(overdueAt) {
		expected = s.positionAt(expected.next)
	}
	s.setNextOverdueCheck(expected.next)
	return nil
}

// storeBusyPeriod records that an engine is running now, so that overdue times get their runs later instead of counting as missed. It is
// used if s.next is random or the time zone data has changed. Starting a run without a worker could then duplicate it under another ID.
func (s *schedule) storeBusyPeriod(ctx context.Context, last time.Time) error {
	now := s.engine.now()
	s.mu.Lock()
	own := busyPeriod{From: s.activeSince, Until: now.Add(busyPeriodExtension), PausedAt: s.seenPausedAt}
	s.mu.Unlock()
	err := s.engine.update(ctx, s.id, func(r *run, _ *mongostore.Changes) error {
		r.BusyPeriods = append(slices.DeleteFunc(r.BusyPeriods, func(b busyPeriod) bool {
			return b.Until.Before(last) || !b.From.Before(own.From) && !b.Until.After(own.Until) && !b.PausedAt.Before(own.PausedAt)
		}), own)
		return nil
	})
	if err == nil {
		s.setNextOverdueCheck(now.Add(busyPeriodRenewalInterval))
	}
	return err
}

// Each record claims that the engine runs for another 15 s, and is renewed every 10 s. So it covers the time up to any crash.
const busyPeriodRenewalInterval, busyPeriodExtension = 10 * time.Second, 15 * time.Second

// loadIfActive returns the schedule's own run, or nil if the schedule would start no runs even with a free worker, as in a pause.
func (s *schedule) loadIfActive(ctx context.Context) (*run, error) {
	now := s.engine.now()
	r, stored, err := s.engine.inspect(ctx, s.id)
	switch {
	case errors.Is(err, mongostore.ErrNotFound), errors.Is(err, mongostore.ErrDamaged):
		return nil, nil
	case err != nil:
		return nil, err
	case !stored.Summary.PausedAt.IsZero():
		s.mu.Lock()
		defer s.mu.Unlock()
		s.seenPausedAt = now
		return nil, nil
	case r.DefinitionID != s.id, runformat.IsFinished(r.Status), r.Cancel, len(stored.Dead) > 0:
		return nil, nil
	}
	return r, nil
}

// positionFromRun computes the next time from r's last time. agrees reports whether r is waiting for that same time.
func (s *schedule) positionFromRun(r *run) (p schedulePosition, agrees bool) {
	last, err := decodeAs[time.Time](s.engine, r.Input)
	if err != nil {
		return p, false
	}
	p = s.positionAt(last)
	planned := plannedTime(last, r.Calls, nil)
	if planned.IsZero() {
		return p, !r.Blocked.Pending // if r is blocked, its next time may be in a checkpoint that is not read here, so report false
	}
	return p, planned.Equal(p.next)
}

// firstTimeAfterDeploy returns the first time to handle after a deploy has changed s.next. ok is false if r's next time was stored after
// this engine started, because this engine may then have the older code. It is also false if s.next is random, because a worker would
// compute another time and start a duplicate run.
func (s *schedule) firstTimeAfterDeploy(r *run, own schedulePosition) (first time.Time, kind scheduledTimeKind, ok bool) {
	planned := plannedTime(own.last, r.Calls, nil)
	plan := r.Calls[runformat.SleepKind.Call(planned.Format(time.RFC3339Nano))]
	if own.next.IsZero() || !plan.Pending || !plan.Since.Before(s.firstActiveAt) || s.hasJitter(own.last, own.next) {
		return first, kind, false
	}
	if first, kind = s.reconcileWithPlannedTime(own.last, own.next, planned); kind == timeBeforeScheduleChange {
		return s.skipTimesBeforeChange(first).next, timeOnSchedule, true
	}
	return first, kind, true
}

// startDueRunsAndAdvance starts the runs from the time first on, and stores the schedule's new position. Without that commit, a run that
// has finished and was deleted could be started again. The schedule's own run is not woken or restarted: it is already due and may be
// executing.
func (s *schedule) startDueRunsAndAdvance(ctx context.Context, read *run, first time.Time, kind scheduledTimeKind) error {
	reached, err := s.startDueRuns(ctx, read, first, kind)
	if err != nil {
		return err
	}
	err = s.engine.update(ctx, s.id, func(r *run, _ *mongostore.Changes) error {
		if !r.isUnfinishedIn(read.Generation) || r.Input.JSON != read.Input.JSON { // another engine or a worker was faster
			return errUnchanged
		}
		r.setPosition(reached, s.engine.now())
		return nil
	})
	if ignoreErrUnchanged(err) == nil || errors.Is(err, mongostore.ErrNotFound) {
		return nil
	}
	s.setNextOverdueCheck(first)
	return err
}
