package flow

import (
	"time"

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

// followZoneData returns the position at which this engine's data put the clock readings of the stored last and planned time. own is this
// engine's position at that last time. ok is false unless the data differ, and s.next leads from the one reading to the other.
func (s *schedule) followZoneData(stored runformat.PlanZone, own schedulePosition, planned time.Time) (moved schedulePosition, ok bool) {
	isStale := !stored.Last.Equal(own.last) || !stored.Next.Equal(planned) // an earlier release moves the position, but not the zone
	if stored.Name == "" || isStale || own.next.Equal(planned) {
		return moved, false
	}
	current := schedulePosition{own.last, planned, own.loc}.zone()
	lastShift := time.Duration(stored.LastOffset-current.LastOffset) * time.Second
	nextShift := time.Duration(stored.NextOffset-current.NextOffset) * time.Second
	if current.Name != stored.Name || lastShift == 0 && nextShift == 0 {
		return moved, false
	}
	next := planned.Add(nextShift)
	if own.next.Equal(next) { // keep the last time if possible, because SkipOverlap finds the previous run by it
		return own, true
	}
	// The last time must move too. If the clock now shows its reading later, own.next may be that same reading, which has had its run. If the
	// clock shows it earlier, next may not be after the old instant, as in a new schedule, and own.next would skip it.
	moved = s.positionAt(own.last.Add(lastShift))
	return moved, moved.next.Equal(next)
}
