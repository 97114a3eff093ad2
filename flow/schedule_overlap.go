package flow

import (
	"errors"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file implements ScheduleOptions.SkipOverlap.

// startUnlessOverlapping starts the run for one of the due times, unless the previous run is unfinished. first is the oldest due time.
func (s *schedule) startUnlessOverlapping(c *Context, last, first time.Time, kind scheduledTimeKind) (payload, error) {
	a := c.activation
	c.confirmHistoryIsComplete()
	if a.view.latest().Cancel { // the caller's SleepUntil does not report a cancellation that came after its checkpoint, so check here
		return payload{}, ErrCancelled
	}
	chosen, passed := s.chooseTime(first, kind, a.now())
	if previous, ok := s.findOverlap(c, last, chosen); ok {
		storeChosenTime(c, previous)
		if s.opts.CatchUp > 0 {
			s.storeDeployTime(c, first, kind)
			suspendUntilNextPoll(c, s.runID(previous))
		}
		passed.add(chosen)
		s.logSkipped("flow: scheduled times are skipped because the previous run had not finished", passed, "previous", s.runID(previous))
		return continueSchedule(a, s.positionSkippingToDeploy(c.activation.initial, chosen, kind))
	}
	storeChosenTime(c, chosen)
	s.logSkipped("flow: scheduled times are skipped in favor of a later one", passed, "next", s.runID(chosen))
	return continueSchedule(a, s.startChosenRun(c, chosen, kind))
}

// findOverlap returns the scheduled time of an earlier run that would overlap a run at chosen. It checks the newest recorded run, at
// ChosenTime. It also checks the run at last, which an engine without SkipOverlap may have started without recording it.
func (s *schedule) findOverlap(c *Context, last, chosen time.Time) (previous time.Time, ok bool) {
	a := c.activation
	candidates := []time.Time{last}
	if recorded := a.initial.ChosenTime; !recorded.IsZero() && !recorded.Equal(last) {
		candidates = []time.Time{recorded, last}
	}
	for _, at := range candidates {
		earlier, stored, err := a.inspect(a.ctx, s.runID(at))
		switch {
		case errors.Is(err, mongostore.ErrNotFound):
			continue
		case errors.Is(err, mongostore.ErrDamaged):
			err = bugf("Schedule: cannot check whether the previous run has finished: %v", err)
		}
		c.stopIf(err)
		r := stored.Summary
		finishedTooLate := s.opts.CatchUp == 0 && r.FinishedAt.After(chosen) // the earlier run was still unfinished when chosen became due
		if s.isRunFor(at, earlier) && (!runformat.IsFinished(r.Status) || finishedTooLate) {
			return at, true
		}
	}
	return time.Time{}, false
}

// storeChosenTime records the time of the schedule's newest run. Call it before starting that run. Otherwise an activation after a crash
// would not know of the run, and could start a later one that overlaps it. The commit fails if the lease is lost.
func storeChosenTime(c *Context, at time.Time) {
	c.stopIf(c.activation.view.commitIf(func(r *run) (mustCommit bool) {
		mustCommit, r.ChosenTime = !r.ChosenTime.Equal(at), at
		return mustCommit
	}))
}

// storeDeployTime commits the time at which a deploy changed the schedule. An engine that starts during the wait for the previous run would
// otherwise take its own start for the deploy, and skip the scheduled times in between.
func (s *schedule) storeDeployTime(c *Context, first time.Time, kind scheduledTimeKind) {
	c.stopIf(c.activation.view.commitIf(func(r *run) bool {
		return kind == timeMissedByOldSchedule && s.recordDeployTime(r, first)
	}))
}

// startChosenRun starts the run for the time chosen, and returns where the schedule continues. If a bug prevents the start, the schedule is
// blocked until its next time is due. The run is then logged and skipped.
func (s *schedule) startChosenRun(c *Context, chosen time.Time, kind scheduledTimeKind) schedulePosition {
	c.confirmHistoryIsComplete()
	reached := s.positionSkippingToDeploy(c.activation.initial, chosen, kind)
	var bug *bugError
	if err := s.startRun(c.activation.ctx, chosen); errors.As(err, &bug) && reached.isDue(s.engine.now()) {
		s.logFailedStart(chosen, err)
	} else {
		c.stopIf(err)
	}
	return reached
}

// suspendUntilNextPoll stops the branch until it is time to check the previous run again. That run is not a child, and so sends no
// notification. Unlike Sleep, a poll stores no checkpoint, so a long wait does not grow the history.
func suspendUntilNextPoll(c *Context, runID string) {
	a, name := c.activation, runformat.PreviousRunKind.Call(runID)
	call, _ := a.calls.stateOrNew(name, a.now)
	now := a.now()
	call.Until = roundUpForTimer(now.Add(min(max(now.Sub(call.Since)/10, time.Second), time.Minute)))
	a.calls.setPending(name, call)
	c.stop()
}

func waitsForPreviousRun(r *run) bool {
	return r.hasPendingCall(func(name string, _ callState) bool {
		return runformat.ParseCall(name).Kind == runformat.PreviousRunKind
	})
}

func (s *schedule) logSkipped(message string, times timeRange, key, runID string) {
	if times.count > 0 {
		s.engine.cfg.Logger.Warn(message, "run", s.id, "first", times.first, "last", times.last, "count", times.count, key, runID)
	}
}
