package flow

import (
	"encoding/json"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This section decides which times of a schedule get a run. It does not access the database.

// schedulePosition holds a schedule's last handled time and its next time. The schedule's own run stores last as its input, and next as a
// pending sleep. The stored value of next is called the planned time. Each time carries its clock reading in its Location; see
// computePosition.
type schedulePosition struct {
	last time.Time
	next time.Time // zero if the user's function has returned no later time
}

// sleepName returns the name of the sleep until a scheduled time.
func sleepName(at time.Time) string { return at.UTC().Format(time.RFC3339Nano) }

func (p schedulePosition) isDue(now time.Time) bool { return !p.next.IsZero() && !p.next.After(now) }

// pendingSleepCalls returns the calls of a run that sleeps until p.next.
func (p schedulePosition) pendingSleepCalls(now time.Time) map[string]callState {
	until := roundUpForTimer(p.next.UTC())
	if p.next.IsZero() || !document.FitsTime(until) {
		return nil
	}
	return map[string]callState{runformat.SleepKind.Call(sleepName(p.next)): {Since: now, Until: until, Pending: true}}
}

// setPosition stores p in a schedule's own run. An activation uses continueSchedule instead.
func (r *run) setPosition(p schedulePosition, now time.Time) {
	r.Input = encodeLastScheduledTime(p.last)
	r.Calls = p.pendingSleepCalls(now)
	r.setZone(p)
}

// encodeLastScheduledTime encodes last as JSON. It does not use Config.Codec, which need not support times.
func encodeLastScheduledTime(last time.Time) payload {
	text, _ := json.Marshal(last.UTC()) // fails only after the year 9999, and the schedule then blocks
	return payload{JSON: string(text)}
}

// plannedTime returns the time for which a schedule was waiting, or zero if the schedule has stored no time after its last handled one.
// Normally the result is the time of the pending sleep. A blocked run has no pending sleep, so plannedTime then takes the newest sleep in
// calls or checkpoints.
func plannedTime(last time.Time, calls map[string]callState, checkpoints map[string]*checkpoint) (planned time.Time) {
	var newest time.Time
	consider := func(name string, since time.Time) (time.Time, bool) {
		call := runformat.ParseCall(name)
		at, err := time.Parse(time.RFC3339Nano, call.Name)
		isPlan := call.Kind == runformat.SleepKind && err == nil && at.After(last)
		if isPlan && (since.After(newest) || since.Equal(newest) && at.After(planned)) {
			planned = at
			newest = since
		}
		return at, isPlan
	}
	for name, call := range calls {
		if at, isPlan := consider(name, call.Since); isPlan && call.Pending {
			return at
		}
	}
	for name, cp := range checkpoints {
		consider(name, cp.At)
	}
	return planned
}

// positionAt returns the position whose last handled time is the given one. The user's function s.next computes the following time. If
// s.next panics or returns an invalid time, p.next is zero. The schedule's own run reports that bug when it reaches the same time.
func (s *schedule) positionAt(last time.Time) (p schedulePosition) {
	defer func() { _ = recover() }()
	p.last = last
	computed := s.computePosition(last)
	if computed.next.After(last) {
		return computed
	}
	return p
}

// scheduledTimeKind says whether a deploy that changed the next function affects a scheduled time.
type scheduledTimeKind int

const (
	timeOnSchedule           scheduledTimeKind = iota
	timeBeforeScheduleChange                   // a time from the new next function that had passed before the deploy; it gets no run
	timeMissedByOldSchedule                    // the next time that the old code stored, which had passed before the deploy; it gets a run
)

// reconcileWithPlannedTime chooses the schedule's next time. The argument own is the time that this engine's s.next has computed, and
// planned is the time that the run has stored.
func (s *schedule) reconcileWithPlannedTime(last, own, planned time.Time) (time.Time, scheduledTimeKind) {
	isEarly := own.Before(s.firstActiveAt)
	wasDue := !planned.After(s.firstActiveAt)
	switch {
	case planned.IsZero(), planned.Equal(own):
		return own, timeOnSchedule
	// The two times differ only because s.next is random. The schedule has not changed, so keep the stored time.
	case isEarly && s.hasJitter(last, own) && (wasDue || planned.Before(s.positionAt(own).next)):
		return planned, timeOnSchedule
	case wasDue:
		return planned, timeMissedByOldSchedule
	case isEarly:
		return own, timeBeforeScheduleChange
	}
	return own, timeOnSchedule
}

// hasJitter reports whether s.next is random. own is an earlier result of s.next(last), which hasJitter compares with further calls.
func (s *schedule) hasJitter(last, own time.Time) bool {
	for range 32 { // one call is too few, because an offset with few possible values often repeats
		if !s.positionAt(last).next.Equal(own) {
			return true
		}
	}
	return false
}

// skipTimesBeforeChange skips the given time, and all later ones that passed before this engine started. Otherwise a deploy at noon that
// moves a daily schedule from 18:00 to 09:00 would start a run at once.
func (s *schedule) skipTimesBeforeChange(first time.Time) schedulePosition {
	return s.skipTimesBefore(first, s.firstActiveAt)
}

func (s *schedule) skipTimesBefore(first, changedAt time.Time) schedulePosition {
	p := s.positionAt(first)
	for !p.next.IsZero() && p.next.Before(changedAt) {
		p = s.positionAt(p.next)
	}
	return p
}

// maxScheduledRunsPerCommit limits the runs that a schedule starts before it stores its position, which bounds the work after a crash.
const maxScheduledRunsPerCommit = 100

// dueTimes returns the position before each passed time that gets a run, and the position after them all. It begins at from.next.
func (s *schedule) dueTimes(
	r *run, from schedulePosition, kind scheduledTimeKind, now time.Time,
) (due []schedulePosition, p schedulePosition) {
	s.mu.Lock()
	seenPausedAt := s.seenPausedAt
	s.mu.Unlock()
	advance := func(before schedulePosition) {
		at := before.next
		p = s.positionAt(at)
		// A time is not missed, and so gets a run, if an engine was running at some point between that time and p.next.
		hadEngine := p.next.After(s.activeSince) ||
			slices.ContainsFunc(r.BusyPeriods, func(b busyPeriod) bool { return p.next.After(b.From) && at.After(b.PausedAt) && !at.After(b.Until) })
		// Even with an engine running, a time is missed if the schedule was paused or stopped. RestartSchedule resets r.StartedAt.
		wasActive := at.After(seenPausedAt) && p.next.After(r.StartedAt.Truncate(time.Second))
		if isLatest := !p.isDue(now); isLatest || s.isWithinCatchUp(at, now) || wasActive && hadEngine {
			due = append(due, before)
		}
	}
	if kind == timeMissedByOldSchedule {
		due = append(due, from)
		p = s.positionSkippingToDeploy(r, from.next, kind)
	} else {
		advance(from)
	}
	for p.isDue(now) && len(due) < maxScheduledRunsPerCommit {
		advance(p)
	}
	return due, p
}

func (s *schedule) isWithinCatchUp(at, now time.Time) bool {
	return s.opts.CatchUp > 0 && now.Sub(at) <= s.opts.CatchUp
}

// chooseTime returns the position before the one due time that may get a run under SkipOverlap: the oldest within CatchUp, or else the
// latest. from.next is the oldest due time. The second result holds the due times before the chosen one.
func (s *schedule) chooseTime(from schedulePosition, kind scheduledTimeKind, now time.Time) (chosen schedulePosition, passed timeRange) {
	if kind == timeMissedByOldSchedule {
		return from, passed
	}
	chosen = from
	for p := s.positionAt(from.next); p.isDue(now) && !s.isWithinCatchUp(p.last, now); p = s.positionAt(p.next) {
		passed.add(p.last)
		chosen = p
	}
	return chosen, passed
}

// positionSkippingToDeploy returns the position after the given time. If a deploy has changed s.next, it also skips the times before that
// deploy.
func (s *schedule) positionSkippingToDeploy(r *run, at time.Time, kind scheduledTimeKind) schedulePosition {
	if kind == timeOnSchedule {
		return s.positionAt(at)
	}
	return s.skipTimesBefore(at, s.deployTime(r, at))
}

// recordDeployTime sets r.ChangedAt to the time of the deploy, so that a later engine does not skip the scheduled times after the deploy.
func (s *schedule) recordDeployTime(r *run, planned time.Time) (isNew bool) {
	since := s.deployTime(r, planned)
	if since.Equal(r.ChangedAt) && s.hasRecordedDeployTime(r, planned) {
		return false
	}
	r.ChangedAt = since
	r.ChangedNext = s.skipTimesBefore(planned, since).next.UTC()
	return true
}

// deployTime returns when the first engine with this engine's next function started, as far as is known. It caches the time that r records,
// because another deploy may overwrite that record and then be rolled back.
func (s *schedule) deployTime(r *run, planned time.Time) time.Time {
	isNoted := s.hasRecordedDeployTime(r, planned)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.knownDeployTime.Before(planned) { // the cached time is unset, or stems from an earlier change of the schedule
		s.knownDeployTime = s.firstActiveAt
	}
	if isNoted && r.ChangedAt.Before(s.knownDeployTime) {
		s.knownDeployTime = r.ChangedAt
	}
	return s.knownDeployTime
}

// hasRecordedDeployTime reports whether r.ChangedAt is the time when this engine's s.next was deployed, rather than some other version.
func (s *schedule) hasRecordedDeployTime(r *run, planned time.Time) bool {
	if r.ChangedAt.Before(planned) {
		return false
	}
	p := s.skipTimesBefore(planned, r.ChangedAt)
	return p.next.Equal(r.ChangedNext) || s.hasJitter(p.last, p.next)
}

// timeRange summarizes consecutive times of a schedule, of which a long outage can leave millions.
type timeRange struct {
	first, last time.Time
	count       int
}

func (r *timeRange) add(at time.Time) {
	if r.count == 0 {
		r.first = at.UTC()
	}
	r.last = at.UTC()
	r.count++
}

// This section makes a schedule advance by the clock's reading. An update of the time zone data can move a reading, such as 09:00, to
// another instant. So each time keeps the offset from UTC with which it was computed, and each reading gets one run with either data.

// computePosition returns the position after last, and lets s.next panic. If last has another offset than this engine's data gives its
// zone, s.next continues from the same reading. The result keeps last's offset if it would otherwise not be after last, because that
// instant may already be in the ID of a run.
func (s *schedule) computePosition(last time.Time) schedulePosition {
	next := s.next(last.UTC())
	current := last.In(next.Location())
	if !isInSameZone(last, next) || clockReading(current).Equal(clockReading(last)) {
		return schedulePosition{current, next}
	}
	if s.followsRealTime(last) {
		return schedulePosition{last, next}
	}
	next = s.next(atReadingOf(last, next.Location()).UTC())
	if !next.After(last) {
		next = atReadingOf(next, last.Location())
	}
	return schedulePosition{last, next}
}

// followsRealTime reports whether s.next treats the 24 hours after the given time alike, as an hourly schedule does. Such a schedule
// ignores the clock's reading, which would give it a gap or a burst of runs.
func (s *schedule) followsRealTime(after time.Time) bool {
	first := s.next(after.UTC())
	for shift := time.Hour; shift <= 24*time.Hour; shift += time.Hour {
		if !s.next(after.Add(shift).UTC()).Equal(first.Add(shift)) {
			return false
		}
	}
	return true
}

// agreeOnInstant returns own and planned with one instant, if they differ only because their engines have different time zone data. That is
// this engine's instant, unless it is the earlier one and so long ago that the time would count as missed.
func (s *schedule) agreeOnInstant(own schedulePosition, planned time.Time) (schedulePosition, time.Time) {
	if !isInSameZone(own.next, planned) || !clockReading(own.next).Equal(clockReading(planned)) {
		return own, planned
	}
	if own.next.Before(planned) && s.positionAt(own.next).isDue(s.engine.now()) {
		own.next = planned
	}
	return own, own.next
}

// zoneName returns the name of t's time zone, or "" for UTC.
func zoneName(t time.Time) string {
	if t.Location() == time.UTC {
		return ""
	}
	return t.Location().String()
}

func isInSameZone(a, b time.Time) bool { return zoneName(a) != "" && zoneName(a) == zoneName(b) }

// clockReading returns the date and the time of day that t shows, as a time in UTC.
func clockReading(t time.Time) time.Time {
	_, offset := t.Zone()
	return t.UTC().Add(time.Duration(offset) * time.Second)
}

// atReadingOf returns the time at which the clock in loc shows the reading of t, or jumps over it.
func atReadingOf(t time.Time, loc *time.Location) time.Time {
	at := time.Date(t.Year(), t.Month(), t.Day(), t.Hour(), t.Minute(), t.Second(), t.Nanosecond(), loc)
	start, end := at.ZoneBounds()
	switch clockReading(at).Compare(clockReading(t)) {
	case 1:
		return start
	case -1:
		return end
	}
	return at
}

// withStoredOffset returns a stored time of r with the offset with which it was computed, or in UTC if r does not have that offset.
func (r *run) withStoredOffset(at time.Time) time.Time {
	switch {
	case r.Zone.Name == "":
	case at.Equal(r.Zone.Last):
		return at.In(time.FixedZone(r.Zone.Name, r.Zone.LastOffset))
	case at.Equal(r.Zone.Next):
		return at.In(time.FixedZone(r.Zone.Name, r.Zone.NextOffset))
	}
	return at.UTC()
}

// setZone stores the time zone of p in r. The zone is not part of the pending sleep, because a checkpoint or a stop ends that sleep while
// the position still applies. It ignores a p that precedes the chosen time, whose offset must stay, and a zero p, as in any other run.
func (r *run) setZone(p schedulePosition) {
	if !p.last.IsZero() && !r.ChosenTime.After(p.last) {
		r.Zone = p.zone()
	}
}

// setZoneAtCommit makes the activation's final commit store the time zone of p, so that the zone needs no separate write.
func setZoneAtCommit(a *activation, p schedulePosition) {
	a.locked(func() { a.calls.schedulePosition = p })
}

// zone describes the time zone of p. It is zero if the user's function has returned a time in UTC, or one that cannot be stored.
func (p schedulePosition) zone() runformat.PlanZone {
	if zoneName(p.next) == "" || !document.FitsTime(p.next) {
		return runformat.PlanZone{}
	}
	_, lastOffset := p.last.Zone()
	_, nextOffset := p.next.Zone()
	return runformat.PlanZone{Name: zoneName(p.next), Last: p.last.UTC(), Next: p.next.UTC(), LastOffset: lastOffset, NextOffset: nextOffset}
}

// choose stores the position p, and that p.next gets a run. Commit it before starting that run. Otherwise an engine after a crash would not
// know of the run, and could start one that overlaps it, or start it again at the instant that other time zone data gives it.
func (r *run) choose(p schedulePosition, now time.Time) {
	r.setPosition(p, now)
	r.ChosenTime = p.next.UTC()
}
