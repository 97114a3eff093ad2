package flow

import (
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This section decides which times of a schedule get a run. It does not access the database.

// schedulePosition holds a schedule's last handled time and its next time. The schedule's own run stores last as its input, and next as a
// pending sleep. The stored value of next is called the planned time.
type schedulePosition struct {
	last time.Time
	next time.Time      // zero if the user's function has returned no later time
	loc  *time.Location // the Location of the time that the user's function returned; nil if unknown
}

func (p schedulePosition) isDue(now time.Time) bool { return !p.next.IsZero() && !p.next.After(now) }

// pendingSleepCalls returns the calls of a run that sleeps until p.next.
func (p schedulePosition) pendingSleepCalls(now time.Time) map[string]callState {
	until := roundUpForTimer(p.next)
	if p.next.IsZero() || !document.FitsTime(until) {
		return nil
	}
	return map[string]callState{runformat.SleepKind.Call(p.next.Format(time.RFC3339Nano)): {Since: now, Until: until, Pending: true}}
}

// setPosition stores p in a schedule's own run. An activation uses continueSchedule instead.
func (r *run) setPosition(p schedulePosition, now time.Time) {
	r.Input = encodeLastScheduledTime(p.last)
	r.Calls = p.pendingSleepCalls(now)
	r.setZone(p)
}

// encodeLastScheduledTime encodes last as JSON. It does not use Config.Codec, which need not support times.
func encodeLastScheduledTime(last time.Time) payload {
	text, _ := json.Marshal(last) // fails only after the year 9999, and the schedule then blocks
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
	if next := s.next(last); next.After(last) {
		p.next = next.UTC()
		p.loc = next.Location()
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

// dueTimes returns the passed times that get a run, and the position after them. first is the oldest time to consider.
func (s *schedule) dueTimes(r *run, first time.Time, kind scheduledTimeKind, now time.Time) (due []time.Time, p schedulePosition) {
	s.mu.Lock()
	seenPausedAt := s.seenPausedAt
	s.mu.Unlock()
	advance := func(at time.Time) {
		p = s.positionAt(at)
		// A time is not missed, and so gets a run, if an engine was running at some point between that time and p.next.
		hadEngine := p.next.After(s.activeSince) ||
			slices.ContainsFunc(r.BusyPeriods, func(b busyPeriod) bool { return p.next.After(b.From) && at.After(b.PausedAt) && !at.After(b.Until) })
		// Even with an engine running, a time is missed if the schedule was paused or stopped. RestartSchedule resets r.StartedAt.
		wasActive := at.After(seenPausedAt) && p.next.After(r.StartedAt.Truncate(time.Second))
		if isLatest := !p.isDue(now); isLatest || s.isWithinCatchUp(at, now) || wasActive && hadEngine {
			due = append(due, at)
		}
	}
	if kind == timeMissedByOldSchedule {
		due = append(due, first)
		p = s.positionSkippingToDeploy(r, first, kind)
	} else {
		advance(first)
	}
	for p.isDue(now) && len(due) < maxScheduledRunsPerCommit {
		advance(p.next)
	}
	return due, p
}

func (s *schedule) isWithinCatchUp(at, now time.Time) bool {
	return s.opts.CatchUp > 0 && now.Sub(at) <= s.opts.CatchUp
}

// chooseTime returns the one due time that may get a run under SkipOverlap: the oldest within CatchUp, or else the latest. first is the
// oldest due time. The second result holds the due times before the chosen one.
func (s *schedule) chooseTime(first time.Time, kind scheduledTimeKind, now time.Time) (chosen time.Time, passed timeRange) {
	if kind == timeMissedByOldSchedule {
		return first, passed
	}
	p := s.positionAt(first)
	for ; p.isDue(now) && !s.isWithinCatchUp(p.last, now); p = s.positionAt(p.next) {
		passed.add(p.last)
	}
	return p.last, passed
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
	r.ChangedNext = s.skipTimesBefore(planned, since).next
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
		r.first = at
	}
	r.last = at
	r.count++
}

// This section recognizes an update of the time zone data. Such an update can move a clock reading, such as 09:00, to another instant. It
// would otherwise look like a deploy that changes the schedule, and an engine that starts between the old and the new instant would repeat
// or skip the run for that time.

// setZone stores the time zone of p in r. The zone is not part of the pending sleep, because a checkpoint or a stop ends that sleep while
// the position still applies. A zero p, as in any run but a schedule's own, leaves r unchanged.
func (r *run) setZone(p schedulePosition) {
	if !p.last.IsZero() {
		r.Zone = p.zone()
	}
}

// setZoneAtCommit makes the activation's final commit store the time zone of p, so that the zone needs no separate write.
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
	moved schedulePosition // the stored position, at the instants that this engine's data gives it
	shift time.Duration    // from the planned time to moved.next
}

// findZoneUpdate compares this engine's time zone data with the stored zone. The argument own is this engine's position at the stored last
// time. ok is true only if the data differ and that explains the planned time: s.next must still lead from the clock reading of the last
// time to the clock reading of the planned time.
func (s *schedule) findZoneUpdate(stored runformat.PlanZone, own schedulePosition, planned time.Time) (u zoneUpdate, ok bool) {
	isStale := !stored.Last.Equal(own.last) || !stored.Next.Equal(planned) // in an older run, the zone may be of a past position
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
	// The last time must move too. If the new data puts its clock reading later, own.next may be that same reading, which has had its run. If
	// the new data puts it earlier, the moved next time may be at or before own.last, as in a new schedule, and own.next would skip it.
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
			// An engine would have started a run for this time before any later one, so no later run can come from an engine.
		} else if s.isWithinCatchUp(old, now) {
			return reached
		}
		if !p.isDue(now.Add(u.shift)) { // by the old data, p.next is not due yet
			return reached
		}
	}
}

// hasRun reports whether the schedule has started a run for the given time.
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
