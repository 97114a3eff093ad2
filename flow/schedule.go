package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Schedule starts a run of w at each time that next returns. The run has the ID "<name>@<time in RFC 3339, UTC>", and the input that in
// returns for that time. Every engine may declare the same schedule, because the ID keeps a time from getting two runs.
//
// next gets the last scheduled time in UTC, at first the time when an engine started the schedule, and must return a later one. Package
// flow/cron makes such a function. Derive any jitter from the time, so that next is deterministic and a retry or a restart chooses the same
// ID. Both functions may be called concurrently, and more than once for a time.
//
// If next returns its times in a named zone, each reading of that zone's clock gets one run, even if an update of the time zone data moves
// it to another instant. See docs/flow/schedules.md#time-zones.
//
// Each time that passes while an engine is running gets a run, even if all workers are busy. Of the times missed while no engine was
// running or the schedule was paused or stopped, only the latest gets a run. Runs may overlap; see ScheduleWith.
//
// The schedule is itself a run, with the ID "schedule <name>". To remove a schedule, take it out of the code, and then Terminate and Delete
// that run. See docs/flow/schedules.md#changing-or-stopping-a-fixed-schedule.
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
	// docs/flow/schedules.md#overlapping-and-missed-runs.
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
	s.encodeInput = func(at time.Time) (payload, error) { return encodeInput[In](e, in(at.UTC())) }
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
	encodeInput        func(at time.Time) (payload, error)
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
		s.activeSince = e.now()
		if s.firstActiveAt.IsZero() {
			s.firstActiveAt = s.activeSince
		}
	}
}

// execute is the workflow function of the schedule's own run. It sleeps until the next time, starts the due runs and continues as new. Its
// input is the last scheduled time.
func (s *schedule) execute(c *Context, input payload) (payload, error) {
	a := c.activation
	last := a.initial.withStoredOffset(decodeOrBlockRun[time.Time](c, "the input", input))
	own := s.computePosition(last)
	if !own.next.After(last) {
		c.blockIfInvalid("Schedule", invalid("next", fmt.Sprintf("must return a time after %v, got %v", last.UTC(), own.next.UTC())))
	}
	// A crashed or busy engine has chosen a time, and may have started its run. Keep that choice.
	chosen := a.initial.withStoredOffset(a.initial.ChosenTime)
	hasChosen := chosen.After(last)
	planned := a.initial.withStoredOffset(plannedTime(last, a.initial.Calls, a.history.All()))
	if hasChosen && planned.IsZero() {
		planned = chosen
	}
	s.logIfPlanDiffers(a, own, planned)
	own, planned = s.agreeOnInstant(own, planned)
	first := own.next
	// Reuse the stored next time. Otherwise a random s.next would give a new time, and add a sleep, at each poll of the previous run.
	if !planned.IsZero() && waitsForPreviousRun(a.initial) && s.hasJitter(last, first) {
		first = planned
	}
	first, kind := s.reconcileWithPlannedTime(last, first, planned)
	switch {
	case hasChosen && !a.isDryRun():
		return continueSchedule(a, s.startChosenRun(c, chosen, kind))
	// The time in first had passed before the deploy, so skip it without calling SleepUntil. After a crash, a stored sleep would make it look
	// like a missed time, which gets a run.
	case kind == timeBeforeScheduleChange:
		return continueSchedule(a, s.skipTimesBeforeChange(first))
	}
	if first.Equal(own.next) { // otherwise the time in first may come from another next function, in another zone
		setZoneAtCommit(a, own)
	}
	if err := SleepUntil(c, sleepName(first), first.UTC()); err != nil || a.isDryRun() {
		return payload{}, err
	}
	from := schedulePosition{own.last, first}
	if s.opts.SkipOverlap {
		return s.startUnlessOverlapping(c, from, kind)
	}
	// Starting a run is idempotent, because its ID contains the time. So the starts need no step and no checkpoint.
	c.confirmHistoryIsComplete()
	reached, err := s.startDueRuns(a.ctx, a.initial, from, kind, a.view.commitIf)
	c.stopIf(err)
	return continueSchedule(a, reached)
}

// logIfPlanDiffers logs an error if the stored next time, planned, differs from the time that this engine has computed, own.next.
func (s *schedule) logIfPlanDiffers(a *activation, own schedulePosition, planned time.Time) {
	plan := a.initial.Calls[runformat.SleepKind.Call(sleepName(planned))]
	if !plan.Pending || planned.Equal(own.next) || a.isDryRun() || s.hasJitter(own.last, own.next) {
		return
	}
	a.log.Error("flow: another engine has computed a different time for a schedule, because its code or its time zone data differs; "+
		"while engines with different code run, a period may get two runs or none",
		"run", s.id, "stored", planned.UTC(), "computed", own.next.UTC())
}

// continueSchedule continues as new from p.last. It also stores p.next, so that a later engine can detect a changed next function.
func continueSchedule(a *activation, p schedulePosition) (payload, error) {
	a.locked(func() { a.calls.setNextGenerationLocked(p.pendingSleepCalls(a.now())) })
	setZoneAtCommit(a, p)
	return encodeLastScheduledTime(p.last), &continueAsNewError{}
}

// startDueRuns starts the runs for the scheduled times that have passed, of which from.next is the oldest. It returns a *bugError only if
// it has started no run, so that the retries of a blocked schedule do not start the same runs again. commitIf changes the schedule's own
// run, of which read is the copy that gave from.
func (s *schedule) startDueRuns(
	ctx context.Context, read *run, from schedulePosition, kind scheduledTimeKind, commitIf func(func(*run) bool) error,
) (schedulePosition, error) {
	now := s.engine.now()
	due, reached := s.dueTimes(read, from, kind, now)
	chosen := read.ChosenTime
	for i, p := range due {
		at := p.next
		if zoneName(at) != "" { // a time in UTC has the same run ID in every engine, and so needs no commit
			mayChoose := false
			err := commitIf(func(r *run) bool {
				mayChoose = r.ChosenTime.Equal(chosen) // otherwise another engine is starting the runs, perhaps at other instants
				r.choose(p, now)
				return mayChoose
			})
			if err != nil || !mayChoose {
				return p, err
			}
			chosen = at
		}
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
			reached = p
		}
	}
	s.setNextOverdueCheck(reached.next)
	return reached, nil
}

func (s *schedule) logFailedStart(at time.Time, err error) {
	s.engine.cfg.Logger.Error("flow: a scheduled time is skipped because its run cannot be started", "run", s.id, "time", at.UTC(),
		"error", err)
}

func (s *schedule) runID(at time.Time) string { return runformat.ScheduledRunID(s.name, at.UTC()) }

// isRunFor reports whether this schedule has started r, which has the run ID for the given scheduled time. A run of another workflow counts
// too, because a deploy may have moved the schedule to a new workflow. But such a run does not count if it was started before that time,
// because a schedule never starts a run early.
func (s *schedule) isRunFor(at time.Time, r *run) bool {
	return r.belongsTo(s.workflow) || !r.startedAt().Before(at.Truncate(time.Second))
}

// startRun starts the run for a scheduled time. It returns a *bugError if trying again would not help.
func (s *schedule) startRun(ctx context.Context, at time.Time) (err error) {
	e := s.engine
	id := s.runID(at)
	defer func() {
		if p := recover(); p != nil {
			e.log.Error("flow: a workflow panicked", "run", s.id, "panic", fmt.Sprint(p), texts.StackKey, string(debug.Stack()))
			err = bugf("panic: %v", p)
		}
	}()
	input, err := s.encodeInput(at)
	if err == nil {
		r := e.newRun(s.workflow, id, input)
		r.applyOptions(s.opts.Start)
		var other *run
		if other, err = e.create(ctx, r); err == nil {
			e.nudgeLimitAfterStart(ctx, r)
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
		p := s.positionAt(e.now().UTC().Truncate(time.Second))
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

// This section implements ScheduleOptions.SkipOverlap.

// startUnlessOverlapping starts the run for one of the due times, unless the previous run is unfinished. from.next is the oldest due time.
func (s *schedule) startUnlessOverlapping(c *Context, from schedulePosition, kind scheduledTimeKind) (payload, error) {
	a := c.activation
	c.confirmHistoryIsComplete()
	if a.view.latest().Cancel { // the caller's SleepUntil does not report a cancellation that came after its checkpoint, so check here
		return payload{}, ErrCancelled
	}
	p, passed := s.chooseTime(from, kind, a.now())
	chosen := p.next
	if previous, ok := s.findOverlap(c, from.last, chosen); ok {
		storePreviousTime(c, previous)
		if s.opts.CatchUp > 0 {
			s.storeDeployTime(c, from.next, kind)
			suspendUntilNextPoll(c, s.runID(previous))
		}
		passed.add(chosen)
		s.logSkipped("flow: scheduled times are skipped because the previous run had not finished", passed, "previous", s.runID(previous))
		return continueSchedule(a, s.positionSkippingToDeploy(c.activation.initial, chosen, kind))
	}
	c.stopIf(a.view.commitIf(func(r *run) bool { // fails if the lease is lost
		r.choose(p, a.now())
		return true
	}))
	s.logSkipped("flow: scheduled times are skipped in favor of a later one", passed, "next", s.runID(chosen))
	return continueSchedule(a, s.startChosenRun(c, chosen, kind))
}

// findOverlap returns the scheduled time of an earlier run that would overlap a run for the chosen time. It checks the newest recorded run,
// whose time is in ChosenTime. It also checks the run for the last handled time, which an engine without SkipOverlap may have started
// without recording it.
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
		finishedTooLate := s.opts.CatchUp == 0 && r.FinishedAt.After(chosen) // the earlier run was still unfinished at the chosen time
		if s.isRunFor(at, earlier) && (!runformat.IsFinished(r.Status) || finishedTooLate) {
			return at, true
		}
	}
	return time.Time{}, false
}

// storePreviousTime records the time of the schedule's newest run, which a later time must not overlap either.
func storePreviousTime(c *Context, at time.Time) {
	c.stopIf(c.activation.view.commitIf(func(r *run) (mustCommit bool) {
		mustCommit = !r.ChosenTime.Equal(at)
		r.ChosenTime = at.UTC()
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

// startChosenRun starts the run for the chosen time, and returns the position at which the schedule continues. If a bug prevents the start,
// the schedule is blocked until its next time is due. The chosen time is then logged and skipped.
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
	a := c.activation
	name := runformat.PreviousRunKind.Call(runID)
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

// This section starts overdue runs.
//
// A schedule's own run needs a worker. If all workers are busy and their engine then stops, the next engine cannot tell that
// the overdue times passed while an engine was running, and would skip them. So Run also starts overdue runs without a worker.
// It does not do so with SkipOverlap, where only the lease holder may choose which run to start. Overdue times then count as missed.

// startOverdueRunsUntilDone checks the schedules until ctx ends. It does not query the database until a scheduled time has passed.
func (e *Engine) startOverdueRunsUntilDone(ctx context.Context) {
	interval := min(cmp.Or(e.opts.PollEvery, time.Second), time.Second)
	for len(e.schedules) > 0 {
		overdueAt := e.now() // taken before the wait, so that the schedule's own run has one interval to start the runs itself
		if !wait.For(ctx, interval) {
			return
		}
		for _, s := range e.schedules {
			if err := s.startOverdueRuns(ctx, overdueAt); err != nil && ctx.Err() == nil {
				e.log.Warn("flow: failed to start the overdue runs of a schedule; will retry", "run", s.id, "error", err)
			}
		}
	}
}

func (s *schedule) setNextOverdueCheck(at time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nextOverdueCheck = at
}

// startOverdueRuns starts a schedule's due runs without a worker, if the schedule's next time is still at or before overdueAt.
func (s *schedule) startOverdueRuns(ctx context.Context, overdueAt time.Time) error {
	s.mu.Lock()
	expected := schedulePosition{next: s.nextOverdueCheck}
	s.mu.Unlock()
	if s.opts.SkipOverlap || !expected.isDue(overdueAt) {
		return nil
	}
	r, err := s.loadIfActive(ctx)
	if err != nil {
		return err
	}
	if r != nil {
		p, agrees := s.positionFromRun(r)
		planned := plannedTime(p.last, r.Calls, nil)
		if r.ChosenTime.After(p.last) && !r.Blocked.Pending {
			return s.storeBusyPeriod(ctx, p.last)
		}
		kind := timeOnSchedule
		if !agrees {
			p.next, kind, agrees = s.firstTimeAfterDeploy(r, p)
		}
		switch {
		case agrees && p.isDue(overdueAt):
			var bug *bugError
			if err := s.startDueRunsAndAdvance(ctx, r, p, kind); !errors.As(err, &bug) { // the schedule's own run reports bugs
				return err
			}
		case agrees:
			expected = p
		case planned.IsZero(), r.Blocked.Pending:
		case !planned.After(overdueAt):
			return s.storeBusyPeriod(ctx, p.last)
		case planned.Before(s.positionAt(overdueAt).next):
			expected.next = planned
		}
	}
	for expected.isDue(overdueAt) {
		expected = s.positionAt(expected.next)
	}
	s.setNextOverdueCheck(expected.next)
	return nil
}

// storeBusyPeriod records that an engine is running now, so that overdue times get their runs later instead of counting as missed.
// startOverdueRuns calls it instead of starting runs if s.next is random, because a worker could then compute a different time, and start
// the same run again under another ID. It also leaves a chosen time to a worker.
func (s *schedule) storeBusyPeriod(ctx context.Context, last time.Time) error {
	now := s.engine.now()
	s.mu.Lock()
	own := busyPeriod{From: s.activeSince, Until: now.Add(busyPeriodExtension), PausedAt: s.seenPausedAt}
	s.mu.Unlock()
	err := s.engine.update(ctx, s.id, func(r *run, _ *mongostore.Changes) error {
		r.BusyPeriods = append(slices.DeleteFunc(r.BusyPeriods, func(b busyPeriod) bool {
			return b.Until.Before(last) || !b.From.Before(own.From) && !b.Until.After(own.Until) && !b.PausedAt.Before(own.PausedAt)
		}), own)
		return nil
	})
	if err == nil {
		s.setNextOverdueCheck(now.Add(busyPeriodRenewalInterval))
	}
	return err
}

// A busy period states that the engine will run for another 15 s, and is renewed every 10 s. So it covers the time up to any crash.
const (
	busyPeriodRenewalInterval = 10 * time.Second
	busyPeriodExtension       = 15 * time.Second
)

// loadIfActive returns the schedule's own run, or nil if the schedule would start no runs even with a free worker, as in a pause.
func (s *schedule) loadIfActive(ctx context.Context) (*run, error) {
	now := s.engine.now()
	r, stored, err := s.engine.inspect(ctx, s.id)
	switch {
	case errors.Is(err, mongostore.ErrNotFound), errors.Is(err, mongostore.ErrDamaged):
		return nil, nil
	case err != nil:
		return nil, err
	case !stored.Summary.PausedAt.IsZero():
		s.mu.Lock()
		defer s.mu.Unlock()
		s.seenPausedAt = now
		return nil, nil
	case r.DefinitionID != s.id, runformat.IsFinished(r.Status), r.Cancel, len(stored.Dead) > 0:
		return nil, nil
	}
	return r, nil
}

// positionFromRun computes the next time from r's last time. The result agrees is true if r is waiting for that same time, or is not
// blocked and has stored no next time.
func (s *schedule) positionFromRun(r *run) (p schedulePosition, agrees bool) {
	last, err := decodeAs[time.Time](s.engine, r.Input)
	if err != nil {
		return p, false
	}
	p, planned := s.agreeOnInstant(s.positionAt(r.withStoredOffset(last)), r.withStoredOffset(plannedTime(last, r.Calls, nil)))
	if planned.IsZero() {
		return p, !r.Blocked.Pending // if r is blocked, its next time may be in a checkpoint that is not read here, so report false
	}
	return p, planned.Equal(p.next)
}

// firstTimeAfterDeploy returns the first time to handle after a deploy has changed s.next. ok is false if r's next time was stored after
// this engine started, because this engine may then have the older code. It is also false if s.next is random, because a worker would
// compute another time and start a duplicate run.
func (s *schedule) firstTimeAfterDeploy(r *run, own schedulePosition) (first time.Time, kind scheduledTimeKind, ok bool) {
	planned := r.withStoredOffset(plannedTime(own.last, r.Calls, nil))
	plan := r.Calls[runformat.SleepKind.Call(sleepName(planned))]
	if own.next.IsZero() || !plan.Pending || !plan.Since.Before(s.firstActiveAt) || s.hasJitter(own.last, own.next) {
		return first, kind, false
	}
	first, kind = s.reconcileWithPlannedTime(own.last, own.next, planned)
	if kind == timeBeforeScheduleChange {
		return s.skipTimesBeforeChange(first).next, timeOnSchedule, true
	}
	return first, kind, true
}

// startDueRunsAndAdvance calls startDueRuns, and stores the schedule's new position. Without that commit, a run that has finished and was
// deleted could be started again. The schedule's own run is not woken or restarted: it is already due and may be executing.
func (s *schedule) startDueRunsAndAdvance(ctx context.Context, read *run, from schedulePosition, kind scheduledTimeKind) error {
	input := read.Input
	commitIf := func(change func(*run) bool) error {
		var changed *run
		err := s.engine.update(ctx, s.id, func(r *run, _ *mongostore.Changes) error {
			if !r.isUnfinishedIn(read.Generation) || r.Input.JSON != input.JSON || !change(r) { // another engine or a worker was faster
				return errUnchanged
			}
			changed = r
			return nil
		})
		if err == nil {
			input = changed.Input
		}
		return err
	}
	reached, err := s.startDueRuns(ctx, read, from, kind, commitIf)
	if err == nil {
		err = commitIf(func(r *run) bool {
			r.setPosition(reached, s.engine.now())
			return true
		})
	}
	if ignoreErrUnchanged(err) == nil || errors.Is(err, mongostore.ErrNotFound) {
		return nil
	}
	s.setNextOverdueCheck(from.next)
	return err
}

// This section restarts a stopped schedule. It also updates the stored next time of a stopped or paused schedule that a deploy has changed.

// callsKeptWhenFinished returns a schedule's sleeps, from which RestartSchedule learns the next time. For other runs it returns nil.
func (r *run) callsKeptWhenFinished() (kept map[string]callState) {
	if !runformat.IsSchedule(r.ID, r.DefinitionID) {
		return nil
	}
	for name, call := range r.Calls {
		if runformat.ParseCall(name).Kind == runformat.SleepKind {
			kept = withKey(kept, name, callState{Since: call.Since})
		}
	}
	return kept
}

// readPlannedTime returns the time for which a schedule was waiting, and when that time was stored. It ignores damaged checkpoints, because
// they must not prevent RestartSchedule, which replaces them.
func (e *Engine) readPlannedTime(ctx context.Context, r *run, last time.Time) (planned, since time.Time, _ error) {
	stored, err := e.checkpoints.Read(ctx, r.ID, &r.GenerationState)
	if err != nil && !errors.Is(err, mongostore.ErrDamaged) {
		return planned, since, err
	}
	checkpoints := map[string]*checkpoint{}
	for _, cp := range stored {
		checkpoints[cp.Name] = cp
	}
	planned = plannedTime(last, r.Calls, checkpoints)
	name := runformat.SleepKind.Call(sleepName(planned))
	if cp := checkpoints[name]; cp != nil {
		since = cp.At
	}
	return planned, cmp.Or(r.Calls[name].Since, since), nil
}

// replanIfStoppedOrPaused updates the stored next time of a stopped or paused schedule if a deploy has changed s.next. Otherwise an engine
// that continues the schedule days later would mistake its own start for the deploy, and skip the scheduled times in between.
func (s *schedule) replanIfStoppedOrPaused(ctx context.Context) error {
	read, stored, err := s.engine.inspect(ctx, s.id)
	if err == nil && read.DefinitionID == s.id && (runformat.IsFinished(read.Status) || !stored.Summary.PausedAt.IsZero()) {
		err = s.engine.update(ctx, s.id, func(r *run, _ *mongostore.Changes) error {
			if r.Generation != read.Generation { // the schedule has become active since it was read
				return errUnchanged
			}
			return s.replanIfChanged(ctx, r)
		})
	}
	if errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, mongostore.ErrDamaged) {
		return nil
	}
	return ignoreErrUnchanged(err)
}

func (s *schedule) replanIfChanged(ctx context.Context, r *run) error {
	p, _ := s.positionFromRun(r)
	planned, _, err := s.engine.readPlannedTime(ctx, r, p.last)
	if err != nil {
		return err
	}
	p, planned = s.agreeOnInstant(p, r.withStoredOffset(planned))
	if planned.IsZero() || p.next.IsZero() || planned.Equal(p.next) && r.ChangedAt.IsZero() || s.hasJitter(p.last, p.next) {
		return errUnchanged
	}
	first, kind := s.reconcileWithPlannedTime(p.last, p.next, planned)
	if kind == timeMissedByOldSchedule { // the planned time had passed before the deploy, and stays until it has had its run
		if !s.recordDeployTime(r, planned) {
			return errUnchanged
		}
		return nil
	}
	if kind == timeBeforeScheduleChange {
		p = s.skipTimesBeforeChange(first)
	}
	r.ChangedAt = time.Time{}
	r.ChangedNext = time.Time{}
	r.setPosition(p, s.engine.now())
	if runformat.IsFinished(r.Status) {
		r.Calls = r.callsKeptWhenFinished()
	}
	return nil
}

// RestartSchedule continues a schedule that Cancel or Terminate has stopped. name is the one that was passed to Schedule; this
// engine need not have the schedule. The past times that have no run yet count as missed: the latest gets a run, and so do
// those within ScheduleOptions.CatchUp. If the schedule is not stopped, RestartSchedule does nothing. It does not end a pause;
// use the Resume method of Engine.Store for that.
//
// Returns ErrNotFound if no schedule has this name. Returns ErrInvalid if name is invalid or ctx has an open transaction.
func (e *Engine) RestartSchedule(ctx context.Context, name string) error {
	id := runformat.SchedulePrefix + name
	if err := validateName("name", name); err != nil {
		return err
	}
	ctx, err := rejectOpenTransaction(ctx)
	if err != nil {
		return err
	}
	err = e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		last, isSchedule := runformat.LastScheduledTime(r.Input)
		switch {
		case r.DefinitionID != id || !isSchedule || r.Status == runformat.Done:
			return fmt.Errorf("%w: %q is a run of workflow %q, and no schedule", mongostore.ErrNotFound, id, r.DefinitionID)
		case !runformat.IsFinished(r.Status):
			return errOtherState // a stale read may hide that the schedule has stopped
		}
		planned, since, err := e.readPlannedTime(ctx, r, last)
		if err != nil {
			return err
		}
		fresh := e.newRun(id, id, r.Input)
		fresh.Calls = schedulePosition{next: planned}.pendingSleepCalls(since)
		fresh.ChosenTime = r.ChosenTime
		fresh.ChangedAt = r.ChangedAt
		fresh.ChangedNext = r.ChangedNext
		fresh.Zone = r.Zone
		return e.replaceRun(ctx, r, ch, fresh)
	})
	return ignoreErrUnchanged(err)
}
