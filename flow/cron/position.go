package cron

import (
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file moves the position of an editable schedule: the fields After, AfterLocal and Next of its state.
//
// An update of the time zone data changes the instant of a wall time. So a schedule at fixed hours also stores the wall time up to which it
// has handled all times, and Next always stands for the first matching wall time after that one. Each wall time thus gets one run,
// whichever data each engine has. A schedule that follows real time needs only the instants.

// maxOffset bounds two searches. For instantOf, it must exceed every zone's distance from UTC. For deriveAfterLocal, it must exceed the
// distance between any two zones, which is the most by which an update can change an offset.
const maxOffset = 27 * time.Hour

// applyZoneData postpones state.Next if this engine's time zone data maps its wall time to a later instant. It never makes Next earlier,
// because the earlier instant may already be in the ID of the previous run, or be so long ago that it counts as missed.
func (s schedule) applyZoneData(state *runformat.CronState) {
	if s.followsRealTime() || state.Next.IsZero() {
		return
	}
	if state.AfterLocal.IsZero() {
		state.AfterLocal = s.deriveAfterLocal(state)
	}
	state.Next = later(state.Next, s.instantOf(s.nextWallTime(state.AfterLocal)))
}

// deriveAfterLocal computes AfterLocal for an older state, which has only instants. If this engine would compute a different state.Next, it
// assumes that the stored one stands for the nearest wall time that matches the expression.
func (s schedule) deriveAfterLocal(state *runformat.CronState) time.Time {
	handled := s.reachedWallTime(state.After)
	if s.next(state.After).Equal(state.Next) {
		return handled
	}
	shown := s.zoneAt(state.Next).wallTime(state.Next)
	if earliest := shown.Add(-maxOffset); earliest.Before(handled) {
		handled = earliest
	}
	for {
		wall := s.nextWallTime(handled)
		if s.nextWallTime(wall).Sub(shown).Abs() >= wall.Sub(shown).Abs() {
			return handled
		}
		handled = wall
	}
}

// passNext marks state.Next as handled, and plans the following time.
func (s schedule) passNext(state *runformat.CronState) {
	state.After = state.Next
	if s.followsRealTime() {
		s.planNext(state, 0)
		return
	}
	wall := s.nextWallTime(state.AfterLocal)
	state.AfterLocal = wall
	if s.instantOf(wall).Equal(state.After) { // this run also stands for the other times that a change of the clock has skipped
		state.AfterLocal = s.reachedWallTime(state.After)
	}
	s.planNext(state, wall.Sub(state.After))
}

// planAfterEdit plans the first time after state.After. old is the state before the edit. If the edit keeps the zone, the new spec
// continues from the wall time that the old spec had reached. That matters if an update of the time zone data has moved a scheduled time:
// an edit between its old and its new instant must neither repeat nor skip it.
func (s schedule) planAfterEdit(state *runformat.CronState, old runformat.CronState) {
	offset := s.zoneAt(state.After).offset
	state.AfterLocal = s.reachedWallTime(state.After)
	if previous, err := Spec(old.CronSpec).parse(); err == nil && old.Zone == state.Zone && !old.AfterLocal.IsZero() {
		wall := previous.nextWallTime(old.AfterLocal)
		if !s.instantOf(wall).After(state.After) { // old.Next has kept its old instant, although the new data put it earlier
			offset = wall.Sub(old.Next)
			state.AfterLocal = state.After.Add(offset)
		}
		state.AfterLocal = later(state.AfterLocal, old.AfterLocal)
	}
	s.planNext(state, offset)
}

// planNext sets state.Next. If this engine's time zone data maps the next wall time to an instant at or before state.After, planNext
// converts that wall time with oldOffset, the earlier offset from UTC, instead.
//
// If the offset has moved forward by at least the largest gap between the schedule's times, the schedule can thus keep its old instants
// permanently. It still repeats and skips nothing.
func (s schedule) planNext(state *runformat.CronState, oldOffset time.Duration) {
	if s.followsRealTime() {
		state.AfterLocal = time.Time{}
		state.Next = s.next(state.After).UTC()
		return
	}
	wall := s.nextWallTime(state.AfterLocal)
	state.Next = s.instantOf(wall)
	if !state.Next.After(state.After) {
		state.Next = wall.Add(-oldOffset)
	}
}

// instantOf returns the first instant, in UTC, at which the clock reaches or passes the given wall time.
func (s schedule) instantOf(wall time.Time) time.Time {
	return s.findWallTime(wall, wall.Add(-maxOffset)).UTC()
}
