package runquery

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// These are the states of a schedule. The mongostore CLI prints these strings, and scripts depend on them.
const (
	ScheduleDamaged      = "damaged"
	ScheduleStopped      = "stopped"
	ScheduleDeadLettered = "dead_lettered"
	ScheduleBlocked      = "blocked"
	SchedulePaused       = "paused"
	ScheduleOverdue      = "overdue"
	ScheduleHeldUp       = "held_up"  // the schedule starts no run, because its previous run is unfinished after over an hour
	ScheduleWaiting      = "waiting"  // the schedule starts its next run as soon as the previous one has finished
	ScheduleSkipping     = "skipping" // the schedule skips each scheduled time until its previous run has finished
	ScheduleActive       = "active"
)

// scheduleHeldUpAfter is how long a run may last before the schedule that waits for it is reported as held up. Without this margin, a run
// of two minutes would raise an alarm on a schedule that fires every minute.
const scheduleHeldUpAfter = time.Hour

// CheckedSchedule is a schedule with its diagnosed State, such as ScheduleOverdue, which the mongostore CLI and the web monitor show.
type CheckedSchedule struct {
	Schedule
	State     string
	IsProblem bool // the schedule starts no runs, and needs an operator's attention
	// WaitsFor is the ID of the run that was still unfinished at the latest scheduled time, and so made the option SkipOverlap skip or
	// delay the new run. That run may have finished since. WaitsFor is empty if there was no such overlap.
	WaitsFor string
}

// CheckSchedules is like Schedules, and adds their states.
func (q *Queue) CheckSchedules(ctx context.Context, now time.Time) ([]CheckedSchedule, error) {
	schedules, err := q.Schedules(ctx)
	if err != nil {
		return nil, err
	}
	return q.checkSchedules(ctx, now, schedules)
}

// checkSchedules determines the state of each schedule. It reads up to two runs per schedule, to find out whether the schedule is waiting
// for an unfinished run.
func (q *Queue) checkSchedules(ctx context.Context, now time.Time, schedules []Schedule) (all []CheckedSchedule, _ error) {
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
		// The schedule waits for lastUnskippedRunID only if the latest scheduled time was skipped, which means that no run exists for that
		// time. lastUnskippedRunID alone does not prove a skip, because it stays set after a deploy removes the option SkipOverlap.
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
	case !s.Next.IsZero() && s.Next.Before(s.StartedAt): // the schedule was restarted after Next, so it has only been due since the restart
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
	case overlaps && now.Sub(cmp.Or(previousStart, scheduled)) > scheduleHeldUpAfter:
		return ScheduleHeldUp, true
	case overlaps && s.Next.IsZero():
		return ScheduleWaiting, false
	case overlaps:
		return ScheduleSkipping, false
	}
	return ScheduleActive, false
}
