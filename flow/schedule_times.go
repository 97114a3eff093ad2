package flow

import (
	"encoding/json"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/runformat"
)

// This file decides which times of a schedule get a run. It sends no commands.

// schedulePosition is how far a schedule has come. The schedule's own run stores last as its input, and next as a pending
// sleep. That stored time is called the plan.
type schedulePosition struct {
	last time.Time
	next time.Time // zero if the user's function has returned no later time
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

// encodeLastScheduledTime encodes last as JSON. It does not use Config.Codec, which need not support times.
func encodeLastScheduledTime(last time.Time) payload {
	text, _ := json.Marshal(last) // fails only after the year 9999, and the schedule then blocks
	return payload{JSON: string(text)}
}

// plannedTime returns the time after last for which a schedule's run was waiting, or zero if it has stored none.
// A blocked run has no pending sleep: the sleep has a checkpoint, or was not reached.
func plannedTime(last time.Time, calls map[string]callState, checkpoints map[string]*checkpoint) (planned time.Time) {
	var newest time.Time
	consider := func(name string, since time.Time) (time.Time, bool) {
		call := runformat.ParseCall(name)
		at, err := time.Parse(time.RFC3339Nano, call.Name)
		isPlan := call.Kind == runformat.SleepKind && err == nil && at.After(last)
		if isPlan && (since.After(newest) || since.Equal(newest) && at.After(planned)) {
			planned, newest = at, since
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

// positionAt returns the position after the time last. It ignores a panic or an invalid result of the user's next, which
// the schedule's own run reports once it gets there.
func (s *schedule) positionAt(last time.Time) (p schedulePosition) {
	defer func() { _ = recover() }()
	p.last = last
	if next := s.next(last).UTC(); next.After(last) {
		p.next = next
	}
	return p
}

// scheduledTimeKind says how a schedule's first time relates to a change of next.
type scheduledTimeKind int

const (
	timeOnSchedule           scheduledTimeKind = iota
	timeBeforeScheduleChange                   // a time of the new next function, from before that function applied
	timeMissedByOldSchedule                    // the old function's planned time, which had passed when the new one applied
)

// reconcileWithPlannedTime returns the first time to handle after last. own comes from this engine's next, and planned is the stored plan.
func (s *schedule) reconcileWithPlannedTime(last, own, planned time.Time) (time.Time, scheduledTimeKind) {
	isEarly, wasDue := own.Before(s.firstActiveAt), !planned.After(s.firstActiveAt)
	switch {
	case planned.IsZero(), planned.Equal(own):
		return own, timeOnSchedule
	case isEarly && s.hasJitter(last, own) && (wasDue || planned.Before(s.positionAt(own).next)): // jitter can explain the difference
		return planned, timeOnSchedule
	case wasDue:
		return planned, timeMissedByOldSchedule
	case isEarly:
		return own, timeBeforeScheduleChange
	}
	return own, timeOnSchedule
}

// hasJitter reports whether a second call of next returns another time than own.
func (s *schedule) hasJitter(last, own time.Time) bool { return !s.positionAt(last).next.Equal(own) }

// skipTimesBeforeChange returns the position after first, advanced past all times before this engine first started.
// Otherwise a changed schedule would run at once.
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

// maxScheduledRunsPerCommit makes a schedule with a long backlog store its progress.
const maxScheduledRunsPerCommit = 100

// dueTimes returns the times from first until now that get a run, and the position after them.
func (s *schedule) dueTimes(r *run, first time.Time, kind scheduledTimeKind, now time.Time) (due []time.Time, p schedulePosition) {
	s.mu.Lock()
	seenPausedAt := s.seenPausedAt
	s.mu.Unlock()
	advance := func(at time.Time) {
		p = s.positionAt(at)
		// A time had an engine if one started before the next time. Of the times before that start, only the last qualifies.
		hadEngine := p.next.After(s.activeSince) ||
			slices.ContainsFunc(r.BusyPeriods, func(b busyPeriod) bool { return p.next.After(b.From) && at.After(b.PausedAt) && !at.After(b.Until) })
		wasActive := at.After(seenPausedAt) && p.next.After(r.StartedAt.Truncate(time.Second)) // RestartSchedule sets StartedAt
		if isLatest := !p.isDue(now); isLatest || s.isWithinCatchUp(at, now) || wasActive && hadEngine {
			due = append(due, at)
		}
	}
	if kind == timeMissedByOldSchedule {
		due, p = append(due, first), s.positionAfter(r, first, kind)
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

// chooseTime returns the one time from first until now that may get a run under SkipOverlap: the oldest within CatchUp, or
// else the latest. It also returns the times before that one.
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

// positionAfter returns the position after the time at. kind is that of the activation's first time.
func (s *schedule) positionAfter(r *run, at time.Time, kind scheduledTimeKind) schedulePosition {
	if kind == timeOnSchedule {
		return s.positionAt(at)
	}
	return s.skipTimesBefore(at, s.deployTime(r, at))
}

// recordDeployTime records in r since when this engine's next applies, because another engine may start the run for the old plan.
func (s *schedule) recordDeployTime(r *run, planned time.Time) (isNew bool) {
	since := s.deployTime(r, planned)
	if since.Equal(r.ChangedAt) && s.hasRecordedDeployTime(r, planned) {
		return false
	}
	r.ChangedAt, r.ChangedNext = since, s.skipTimesBefore(planned, since).next
	return true
}

// deployTime returns when the first engine with this engine's next started, after the old plan had passed. It remembers what r
// records, because a deploy that is withdrawn again replaces that record.
func (s *schedule) deployTime(r *run, planned time.Time) time.Time {
	isNoted := s.hasRecordedDeployTime(r, planned)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.knownDeployTime.Before(planned) { // it belongs to an earlier plan
		s.knownDeployTime = s.firstActiveAt
	}
	if isNoted && r.ChangedAt.Before(s.knownDeployTime) {
		s.knownDeployTime = r.ChangedAt
	}
	return s.knownDeployTime
}

// hasRecordedDeployTime reports whether ChangedAt belongs to this plan and this engine's next, rather than to an earlier change.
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
