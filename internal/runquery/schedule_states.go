package runquery

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runformat"
)

// The states of a schedule. The command prints them, and scripts depend on them.
const (
	ScheduleDamaged      = "damaged"
	ScheduleStopped      = "stopped"
	ScheduleDeadLettered = "dead_lettered"
	ScheduleBlocked      = "blocked"
	SchedulePaused       = "paused"
	ScheduleOverdue      = "overdue"
	ScheduleHeldUp       = "held_up"  // it has been waiting or skipping for a run that started over an hour ago
	ScheduleWaiting      = "waiting"  // its next run starts when the previous one has finished
	ScheduleSkipping     = "skipping" // it skips its times until the previous run has finished
	ScheduleActive       = "active"
)

// maxHealthyOverlap separates a previous run that may never end from one that merely overlaps a frequent schedule.
const maxHealthyOverlap = time.Hour

// CheckedSchedule is a schedule with the state that every tool reports.
type CheckedSchedule struct {
	Schedule
	State     string
	IsProblem bool // it starts no runs until an operator acts
	// WaitsFor is the ID of the previous run, if SkipOverlap skipped or delays the latest time because of that run. The run may
	// have finished since.
	WaitsFor string
}

// CheckSchedules is like Schedules, and also reads up to two runs of each schedule.
func (q *Queue) CheckSchedules(ctx context.Context, now time.Time) (all []CheckedSchedule, _ error) {
	schedules, err := q.Schedules(ctx)
	if err != nil {
		return nil, err
	}
	var ids []string
	for _, s := range schedules {
		if s.awaitedRunID != "" {
			ids = append(ids, s.awaitedRunID)
		} else if s.lastUnskippedRunID != "" {
			ids = append(ids, s.lastUnskippedRunID, s.lastScheduledRunID())
		}
	}
	slices.Sort(ids)
	rows, err := q.Find(ctx, ids)
	if err != nil {
		return nil, err
	}
	runs := map[string]Row{}
	for _, r := range rows {
		runs[r.ID] = r
	}
	for _, s := range schedules {
		c := CheckedSchedule{Schedule: s, WaitsFor: s.awaitedRunID}
		// The chosen time outlasts the removal of SkipOverlap, but the last time has a run then.
		if _, hasLastRun := runs[s.lastScheduledRunID()]; c.WaitsFor == "" && !hasLastRun {
			c.WaitsFor = s.lastUnskippedRunID
		}
		previous, exists := runs[c.WaitsFor]
		c.State, c.IsProblem = c.determineState(now, exists && previous.Err == nil && !previous.IsFinished(), previous.StartedAt)
		all = append(all, c)
	}
	return all, nil
}

func (s Schedule) lastScheduledRunID() string { return runformat.ScheduledRunID(s.Name, s.Last) }

// DueAt returns when an engine should next execute the schedule, or zero if that is unknown.
func (s Schedule) DueAt() time.Time {
	switch {
	case s.Next.IsZero() && s.Status == runformat.Running: // no engine has computed the next time yet
		return s.UpdatedAt
	case !s.Next.IsZero() && s.Next.Before(s.StartedAt): // that time passed before a restart
		return s.StartedAt
	}
	return s.Next
}

func (s CheckedSchedule) determineState(now time.Time, overlaps bool, previousStart time.Time) (state string, isProblem bool) {
	scheduled, _ := ScheduledTime(s.Name, s.WaitsFor)
	switch {
	case s.Err != nil:
		return ScheduleDamaged, true
	case s.IsStopped():
		return ScheduleStopped, true
	case s.IsDeadLettered:
		return ScheduleDeadLettered, true
	case s.Failure.IsStuck(now):
		return ScheduleBlocked, true
	case !s.PausedAt.IsZero():
		return SchedulePaused, false
	case s.Failure != nil:
		return ScheduleBlocked, false
	case !s.DueAt().IsZero() && now.Sub(s.DueAt()) > admin.OverdueAfter:
		return ScheduleOverdue, true
	case overlaps && now.Sub(cmp.Or(previousStart, scheduled)) > maxHealthyOverlap:
		return ScheduleHeldUp, true
	case overlaps && s.Next.IsZero():
		return ScheduleWaiting, false
	case overlaps:
		return ScheduleSkipping, false
	}
	return ScheduleActive, false
}
