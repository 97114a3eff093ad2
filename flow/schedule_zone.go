package flow

import (
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file recognizes an update of the time zone data. It would otherwise look like a deploy that changes the schedule, and an engine that
// starts between a time's old and new instant would repeat or skip that time.

// zone describes the time zone of p. It is zero if the user's function has returned a time in UTC.
func (p schedulePosition) zone() runformat.PlanZone {
	if p.loc == nil || p.loc == time.UTC {
		return runformat.PlanZone{}
	}
	_, lastOffset := p.last.In(p.loc).Zone()
	_, nextOffset := p.next.In(p.loc).Zone()
	return runformat.PlanZone{Name: p.loc.String(), LastOffset: lastOffset, NextOffset: nextOffset}
}

// followZoneData returns the position at which this engine's data put the clock readings of the stored position. ok is false unless the
// data differ, and s.next leads from the one reading to the other. calls are those of the schedule's own run, and last is its input.
func (s *schedule) followZoneData(last time.Time, calls map[string]callState) (moved schedulePosition, ok bool) {
	planned := plannedTime(last, calls, nil)
	stored := calls[runformat.SleepKind.Call(planned.Format(time.RFC3339Nano))].Zone
	if stored.Name == "" {
		return moved, false
	}
	own := s.positionAt(last)
	current := schedulePosition{last, planned, own.loc}.zone()
	if own.next.Equal(planned) || current.Name != stored.Name || current == stored {
		return moved, false
	}
	next := planned.Add(time.Duration(stored.NextOffset-current.NextOffset) * time.Second)
	moved = own
	if own.next.Before(next) { // own.next may be the reading of last, which has had its run
		moved = s.positionAt(last.Add(time.Duration(stored.LastOffset-current.LastOffset) * time.Second))
	}
	return moved, moved.next.Equal(next)
}
