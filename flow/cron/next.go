package cron

import (
	"time"

	robfig "github.com/robfig/cron/v3"
)

// schedule evaluates an expression on wall times: readings of the clock in loc, represented as times in UTC. If the parser's schedule
// worked in loc directly, a daily time could match twice when the clock goes back, and be skipped when it goes forward.
type schedule struct {
	spec *robfig.SpecSchedule
	loc  *time.Location
}

func (s schedule) next(t time.Time) time.Time {
	if s.followsRealTime() {
		return s.nextInRealTime(t)
	}
	return s.findWallTime(s.nextWallTime(s.reachedWallTime(t)), t)
}

func (s schedule) followsRealTime() bool {
	const everyHour = 1<<24 - 1
	return s.spec.Hour&everyHour == everyHour
}

// nextInRealTime returns the first instant after t at which the clock shows a matching time.
func (s schedule) nextInRealTime(t time.Time) time.Time {
	for z := s.zoneAt(t); ; z = s.zoneAt(z.end) {
		if next := z.instant(s.nextWallTime(z.wallTime(t))); z.lastsBeyond(next) {
			return next.In(s.loc)
		}
		t = z.end.Add(-1)
	}
}

// reachedWallTime returns the latest wall time that the clock has shown up to t.
func (s schedule) reachedWallTime(t time.Time) time.Time {
	z := s.zoneAt(t)
	reached := z.wallTime(t)
	if !z.start.IsZero() {
		beforeChange := z.start.Add(-1)
		reached = later(reached, s.zoneAt(beforeChange).wallTime(beforeChange)) // t may be in a repeated hour
	}
	return reached
}

// findWallTime returns the first instant, not before t, at which the clock shows the given wall time or a later one.
func (s schedule) findWallTime(wall, t time.Time) time.Time {
	for {
		z := s.zoneAt(t)
		if next := later(t, z.instant(wall)); z.lastsBeyond(next) {
			return next.In(s.loc)
		}
		t = z.end
	}
}

func (s schedule) nextWallTime(after time.Time) time.Time {
	if next := s.spec.Next(after); !next.IsZero() {
		return next
	}
	return s.spec.Next(after.AddDate(5, 0, 0)) // Next searches five years, and February 29 can be eight years away
}

// zone is a period in which a location's offset from UTC is constant. A zero start or end means that the period is unbounded on that side.
type zone struct {
	start, end time.Time
	offset     time.Duration
}

func (s schedule) zoneAt(t time.Time) (z zone) {
	t = t.In(s.loc)
	_, seconds := t.Zone()
	z.offset = time.Duration(seconds) * time.Second
	z.start, z.end = t.ZoneBounds()
	// After the last transition that a location lists, ZoneBounds reports the end of a leap year one day too early.
	if !z.end.IsZero() && !z.end.After(t) {
		z.end = z.end.Add(24 * time.Hour)
	}
	return z
}

func (z zone) wallTime(instant time.Time) time.Time { return instant.UTC().Add(z.offset) }

func (z zone) instant(wall time.Time) time.Time { return wall.Add(-z.offset) }

func (z zone) lastsBeyond(t time.Time) bool { return z.end.IsZero() || z.end.After(t) }

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
