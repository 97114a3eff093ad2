package flow

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime/debug"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/texts"
)

// Schedule starts a run of w at each time that next returns. The run has the ID "<name>@<time in RFC 3339, UTC>", and the input that in
// returns for that time. Every engine may declare the same schedule, because the ID keeps a time from getting two runs.
//
// next gets the last scheduled time in UTC, at first the time when an engine started the schedule, and must return a later one. Package
// flow/cron makes such a function. Derive any jitter from the time, so that next is deterministic and a retry or a restart chooses the same
// ID. Both functions may be called concurrently, and more than once for a time.
//
// Each time that passes while an engine is running gets a run, even if all workers are busy. Of the times missed while no engine was
// running or the schedule was paused or stopped, only the latest gets a run. Runs may overlap; see ScheduleWith.
//
// The schedule is itself a run, with the ID "schedule <name>". To remove a schedule, take it out of the code, and then Terminate and Delete
// that run. See docs/flow-reference.md#fixed-schedules.
//
// Schedule panics if name is invalid, has over 900 bytes or is taken, if a function is nil, or if Run or Drain is in progress.
func (w *Workflow[In, Out]) Schedule(name string, next func(time.Time) time.Time, in func(time.Time) In) {
	w.ScheduleWith(name, next, in, ScheduleOptions{})
}

// ScheduleOptions configures Workflow.ScheduleWith. The options are not stored: each engine applies its own.
type ScheduleOptions struct {
	// Start applies to each run. Its At and Rerun must not be set. A Ticket with a concurrency of 1 queues overlapping runs.
	Start StartOptions
	// SkipOverlap skips and logs each time at which the schedule's previous run was unfinished. A deleted run counts as finished.
	// A run that never ends stops the schedule: Start.Timeout ends one that waits, but a blocked one needs a fix or
	// Engine.Terminate. If several times pass while all workers are busy, they count as missed.
	SkipOverlap bool
	// CatchUp gives a run to each missed time that is at most this old, oldest first. The latest missed time gets a run at any age. With
	// SkipOverlap, a time waits for the previous run instead of being skipped, until it is older than CatchUp and a later time has passed. See
	// docs/flow-reference.md#fixed-schedules.
	CatchUp time.Duration
}

// ScheduleWith is like Schedule, with options. It also panics if an option is invalid, such as a negative CatchUp.
func (w *Workflow[In, Out]) ScheduleWith(name string, next func(time.Time) time.Time, in func(time.Time) In, opts ScheduleOptions) {
	const maxBytes = 900 // leaves space for the time in a run ID
	if name == "" || len(name) > maxBytes || next == nil || in == nil {
		panic(fmt.Sprintf("flow: Schedule: name must have 1 to %d bytes, and next and in must not be nil", maxBytes))
	}
	e := w.engine
	if err := e.validateScheduleOptions(opts); err != nil {
		panic(fmt.Sprintf("flow: ScheduleWith: %v", err))
	}
	opts.Start.Labels = maps.Clone(opts.Start.Labels)
	s := &schedule{engine: e, id: runformat.SchedulePrefix + name, name: name, workflow: w.name, next: next, opts: opts}
	s.encodeInput = func(runID string, at time.Time) (payload, error) { return encodeInput[In](e, runID, in(at)) }
	e.mu.Lock()
	defer e.mu.Unlock()
	e.addWorkflowLocked("Schedule", s.id, s.execute)
	e.schedules = append(e.schedules, s)
}

func (e *Engine) validateScheduleOptions(o ScheduleOptions) error {
	switch {
	case o.CatchUp < 0:
		return invalid("ScheduleOptions.CatchUp", "must not be negative")
	case !o.Start.At.IsZero():
		return invalid("ScheduleOptions.Start.At", "must not be set in a schedule")
	case o.Start.Rerun:
		return invalid("ScheduleOptions.Start.Rerun", "must not be set in a schedule")
	}
	return e.validateStartOptions("ScheduleOptions.Start", o.Start)
}

// schedule is one engine's definition of a schedule. During a deploy, other engines may have a different next function.
type schedule struct {
	engine             *Engine
	id, name, workflow string // id is both the run ID and the workflow name of the schedule's own run
	next               func(time.Time) time.Time
	encodeInput        func(runID string, at time.Time) (payload, error)
	opts               ScheduleOptions

	// When the engine's first call (firstActiveAt) and its current call (activeSince) of Run or Drain began. Neither changes during a call.
	firstActiveAt, activeSince time.Time

	mu               sync.Mutex
	nextOverdueCheck time.Time // startOverdueRuns does not read the schedule's own run before this time; zero if no time is known
	seenPausedAt     time.Time // when this engine last saw the schedule paused; the run itself does not record past pauses
	knownDeployTime  time.Time // the earliest known start of an engine with the same next function; cached by deployTime
}

// markSchedulesActive notes that a call of Run or Drain begins.
func (e *Engine) markSchedulesActive() {
	for _, s := range e.schedules {
		if s.activeSince = e.now(); s.firstActiveAt.IsZero() {
			s.firstActiveAt = s.activeSince
		}
	}
}

// execute is the workflow function of the schedule's own run. It sleeps until the next time, starts the due runs and continues as new. Its
// input is the last scheduled time.
func (s *schedule) execute(c *Context, input payload) (payload, error) {
	a, last := c.activation, decodeOrBlockRun[time.Time](c, "the input", input)
	computed := s.next(last)
	own := schedulePosition{last: last, next: computed.UTC(), loc: computed.Location()}
	first := own.next
	if !first.After(last) {
		c.blockIfInvalid("Schedule", invalid("next", fmt.Sprintf("must return a time after %v, got %v", last, first)))
	}
	planned := plannedTime(last, a.initial.Calls, a.history.All())
	s.logIfPlanDiffers(a, own, planned)
	// Reuse the stored next time. Otherwise a random s.next would give a new time, and add a sleep, at each poll of the previous run.
	if !planned.IsZero() && waitsForPreviousRun(a.initial) && s.hasJitter(last, first) {
		first = planned
	}
	first, kind := s.reconcileWithPlannedTime(last, first, planned)
	update, hasMoved := s.findZoneUpdate(a.initial.Zone, own, planned)
	// A crashed activation has chosen a time, and may have started its run. Keep that choice, or two runs could overlap.
	chosen := a.initial.ChosenTime
	hasChosen := s.opts.SkipOverlap && chosen.After(last) && !a.dryRuns.isActive()
	switch {
	case hasMoved && !a.dryRuns.isActive():
		if hasChosen {
			s.startChosenRun(c, chosen, kind)
		}
		return continueSchedule(a, s.positionAfterZoneUpdate(c, update))
	case hasChosen:
		return continueSchedule(a, s.startChosenRun(c, chosen, kind))
	// Skip first without calling SleepUntil. After a crash, a stored sleep would make first look like a missed time, which gets a run.
	case kind == timeBeforeScheduleChange:
		return continueSchedule(a, s.skipTimesBeforeChange(first))
	}
	if first.Equal(own.next) { // otherwise another function may have computed first, in another zone
		setZoneAtCommit(a, own)
	}
	if err := SleepUntil(c, first.Format(time.RFC3339Nano), first); err != nil || a.dryRuns.isActive() {
		return payload{}, err
	}
	if s.opts.SkipOverlap {
		return s.startUnlessOverlapping(c, last, first, kind)
	}
	// Starting a run is idempotent, because its ID contains the time. So the starts need no step and no checkpoint.
	c.confirmHistoryIsComplete()
	reached, err := s.startDueRuns(a.ctx, a.initial, first, kind)
	c.stopIf(err)
	return continueSchedule(a, reached)
}

// logIfPlanDiffers reports that an engine with another next function has stored the time planned.
func (s *schedule) logIfPlanDiffers(a *activation, own schedulePosition, planned time.Time) {
	plan := a.initial.Calls[runformat.SleepKind.Call(planned.Format(time.RFC3339Nano))]
	if !plan.Pending || planned.Equal(own.next) || a.dryRuns.isActive() || s.hasJitter(own.last, own.next) {
		return
	}
	a.log.Error("flow: another engine has computed a different time for a schedule, because its code or its time zone data differs; "+
		"while both engines run, a period may get two runs or none", "run", s.id, "stored", planned, "computed", own.next)
}

// continueSchedule continues as new from p.last. It also stores p.next, so that a later engine can detect a changed next function.
func continueSchedule(a *activation, p schedulePosition) (payload, error) {
	a.locked(func() { a.calls.setNextGenerationLocked(p.pendingSleepCalls(a.now())) })
	setZoneAtCommit(a, p)
	return encodeLastScheduledTime(p.last), &continueAsNewError{}
}

// startDueRuns starts the runs for first, which has passed, and for the later times that have passed too. It returns a
// *bugError only if it has started no run, so that the retries of a blocked schedule do not start the same runs again.
func (s *schedule) startDueRuns(ctx context.Context, r *run, first time.Time, kind scheduledTimeKind) (schedulePosition, error) {
	now := s.engine.now()
	due, reached := s.dueTimes(r, first, kind, now)
	for i, at := range due {
		var bug *bugError
		switch err := s.startRun(ctx, at); {
		case err == nil:
		case !errors.As(err, &bug):
			return schedulePosition{}, err
		case i < len(due)-1 || reached.isDue(now):
			s.logFailedStart(at, err)
		case i == 0:
			return schedulePosition{}, err
		default:
			reached = schedulePosition{last: due[i-1], next: at}
		}
	}
	s.setNextOverdueCheck(reached.next)
	return reached, nil
}

func (s *schedule) logFailedStart(at time.Time, err error) {
	s.engine.cfg.Logger.Error("flow: a scheduled time is skipped because its run cannot be started", "run", s.id, "time", at, "error", err)
}

func (s *schedule) runID(at time.Time) string { return runformat.ScheduledRunID(s.name, at) }

// isRunFor reports whether r, which has the run ID for the scheduled time at, was started by this schedule. A run of another workflow
// counts too, because a deploy may have moved the schedule to a new workflow. It does not count if it was started before at, because a
// schedule never starts a run early.
func (s *schedule) isRunFor(at time.Time, r *run) bool {
	return r.DefinitionID == s.workflow || !r.startedAt().Before(at.Truncate(time.Second))
}

// startRun starts the run for a scheduled time. It returns a *bugError if trying again would not help.
func (s *schedule) startRun(ctx context.Context, at time.Time) (err error) {
	e, id := s.engine, s.runID(at)
	defer func() {
		if p := recover(); p != nil {
			e.log.Error("flow: a workflow panicked", "run", s.id, "panic", fmt.Sprint(p), texts.StackKey, string(debug.Stack()))
			err = bugf("panic: %v", p)
		}
	}()
	input, err := s.encodeInput(id, at)
	if err == nil {
		r := e.newRun(s.workflow, id, input)
		r.applyOptions(s.opts.Start)
		var other *run
		if other, err = e.create(ctx, r); err == nil {
			e.nudgeLimitAfterStart(ctx, r.Ticket)
		}
		if !errors.Is(err, mongostore.ErrExists) {
			return err
		}
		if s.isRunFor(at, other) {
			e.log.Warn("flow: a scheduled time already has a run of another workflow", "run", id, "workflow", other.DefinitionID)
			return nil
		}
	}
	return bugf("Schedule: %v", err)
}

// startSchedules creates each schedule's own run, or wakes it if it exists. It skips the schedules that an earlier call has handled.
func (e *Engine) startSchedules(ctx context.Context) error {
	for ; e.startedScheduleCount < len(e.schedules); e.startedScheduleCount++ {
		s := e.schedules[e.startedScheduleCount]
		p := s.positionAt(e.now().Truncate(time.Second))
		r := e.newRun(s.id, s.id, encodeLastScheduledTime(p.last))
		r.setPosition(p, e.now())
		existing, err := e.create(ctx, r)
		if existing != nil && err == nil {
			p, _ = s.positionFromRun(existing)
		}
		s.setNextOverdueCheck(p.next)
		isTaken := errors.Is(err, mongostore.ErrExists)
		if isTaken || existing != nil && runformat.IsFinished(existing.Status) {
			e.cfg.Logger.Warn("flow: a schedule is stopped because its run has finished or belongs to a workflow; "+
				"call Engine.RestartSchedule, or delete that run and restart", "run", s.id)
		}
		if existing != nil && !isTaken {
			err = e.wakeSchedules(ctx, s)
		}
		if err != nil && !isTaken {
			return err
		}
	}
	return nil
}

// wakeSchedules makes schedules recompute their next time, because an engine with older code may have stored it.
func (e *Engine) wakeSchedules(ctx context.Context, schedules ...*schedule) (failures error) {
	for _, s := range schedules {
		failures = errors.Join(failures, s.replanIfStoppedOrPaused(ctx))
		err := e.update(ctx, s.id, func(r *run, ch *mongostore.Changes) error {
			if runformat.IsFinished(r.Status) || r.DefinitionID != s.id {
				return errUnchanged
			}
			r.forceWake(ch)
			return nil
		})
		if ignoreErrUnchanged(err) != nil && !errors.Is(err, mongostore.ErrNotFound) {
			failures = errors.Join(failures, err)
		}
	}
	return failures
}
