package flow

import (
	"errors"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file recognizes an update of the time zone data. It would otherwise look like a deploy that changes the schedule, and an engine that
// starts between a time's old and new instant would repeat or skip that time.

// setZone stores the time zone of p in r. The zone is not part of the pending sleep, because a checkpoint or a stop ends that sleep while
// the position still applies. A zero p, as in any run but a schedule's own, leaves r unchanged.
func (r *run) setZone(p schedulePosition) {
	if !p.last.IsZero() {
		r.Zone = p.zone()
	}
}

// setZoneAtCommit makes the activation's final commit store the time zone of p, so that the zone costs no command.
func setZoneAtCommit(a *activation, p schedulePosition) {
	a.locked(func() { a.calls.schedulePosition = p })
}

// zone describes the time zone of p. It is zero if the user's function has returned a time in UTC, or one that cannot be stored.
func (p schedulePosition) zone() runformat.PlanZone {
	if p.loc == nil || p.loc == time.UTC || !document.FitsTime(p.next) {
		return runformat.PlanZone{}
	}
	_, lastOffset := p.last.In(p.loc).Zone()
	_, nextOffset := p.next.In(p.loc).Zone()
	return runformat.PlanZone{Name: p.loc.String(), Last: p.last.UTC(), Next: p.next.UTC(), LastOffset: lastOffset, NextOffset: nextOffset}
}

// zoneUpdate describes how this engine's time zone data moves a stored position.
type zoneUpdate struct {
	moved schedulePosition // the instants at which the clock now shows the stored readings
	shift time.Duration    // from the planned time to moved.next
}

// findZoneUpdate compares this engine's data with the stored zone. own is this engine's position at the stored last time. ok is false
// unless the data differ, and s.next leads from the reading of the last time to that of the planned time.
func (s *schedule) findZoneUpdate(stored runformat.PlanZone, own schedulePosition, planned time.Time) (u zoneUpdate, ok bool) {
	isStale := !stored.Last.Equal(own.last) || !stored.Next.Equal(planned) // an earlier release moves the position, but not the zone
	if stored.Name == "" || isStale || own.next.Equal(planned) {
		return u, false
	}
	current := schedulePosition{own.last, planned, own.loc}.zone()
	lastShift := time.Duration(stored.LastOffset-current.LastOffset) * time.Second
	nextShift := time.Duration(stored.NextOffset-current.NextOffset) * time.Second
	if current.Name != stored.Name || lastShift == 0 && nextShift == 0 {
		return u, false
	}
	next := planned.Add(nextShift)
	if own.next.Equal(next) { // keep the last time if possible, because SkipOverlap finds the previous run by it
		return zoneUpdate{own, nextShift}, true
	}
	// The last time must move too. If the clock now shows its reading later, own.next may be that same reading, which has had its run. If the
	// clock shows it earlier, next may not be after the old instant, as in a new schedule, and own.next would skip it.
	moved := s.positionAt(own.last.Add(lastShift))
	return zoneUpdate{moved, nextShift}, moved.next.Equal(next)
}

// positionAfterZoneUpdate returns where the schedule continues. An engine with the old data may have started runs and then crashed. Those
// times must not get a second run at their new instants, so the position lies after the latest of them.
func (s *schedule) positionAfterZoneUpdate(c *Context, u zoneUpdate) schedulePosition {
	reached := u.moved
	now := c.activation.now()
	for p := u.moved; ; {
		old := p.next.Add(-u.shift)
		p = s.positionAt(p.next)
		if s.hasRun(c, old) {
			reached = p
		} else if s.isWithinCatchUp(old, now) { // an engine would have started this time first, so a later run is not an engine's
			return reached
		}
		if !p.isDue(now.Add(u.shift)) { // its old instant has not passed
			return reached
		}
	}
}

// hasRun reports whether the schedule has started a run for the time at.
func (s *schedule) hasRun(c *Context, at time.Time) bool {
	r, _, err := c.activation.inspect(c.activation.ctx, s.runID(at))
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return false
	case errors.Is(err, mongostore.ErrDamaged):
		return true
	}
	c.stopIf(err)
	return s.isRunFor(at, r)
}
