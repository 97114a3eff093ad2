package flow

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// outcome is how a run's function ended in one activation.
type outcome struct {
	returned        bool        // false if the function was stopped; the other fields are then meaningless
	status, message string      // the run's final status and stored error text; status is empty for ContinueAsNew
	value           payload     // the result, or the input of the next generation
	target          *moveTarget // nil unless the next generation is of another workflow
	failedCalls     []stepOrChildRef
	sawCancel       bool
	held            *checkpoint // the checkpoint that the function still held when it returned, if any
	maskedFailures  []string    // the failed steps and children in an error that also has ErrCancelled
}

// newOutcome classifies the workflow's return values. Call it inside runBranch, which recovers if a method of the user's err panics.
func (c *Context) newOutcome(value payload, err error) outcome {
	o := outcome{value: value, sawCancel: c.sawCancel, held: c.held}
	switch next, continues := err.(*continueAsNewError); {
	case continues && c.sawCancel: // the function has dropped ErrCancelled, and a subscription would go on billing
		o.cancel()
	case continues:
		o.target = next.target
	case err == nil:
		o.status = runformat.Done
	case errors.Is(err, ErrCancelled):
		o.status = runformat.Cancelled
		o.message = encodeError(err, withoutRepeatedCancel(err.Error()))
		for _, cause := range rootCauses(err) {
			if failure, ok := cause.(*StepError); ok {
				o.maskedFailures = append(o.maskedFailures, failure.Step)
			}
		}
	default:
		o.status = runformat.Failed
		o.message = encodeError(err, err.Error())
		o.failedCalls = c.resumableCalls(err)
	}
	return o
}

// cancel turns the outcome of ContinueAsNew into a cancellation.
func (o *outcome) cancel() {
	o.status = runformat.Cancelled
	o.message = ErrCancelled.Error()
	o.value = payload{}
}

// resumableCalls returns the failed steps and children in err, for Resume to retry. It returns nil if the function has made another call
// after such a failure. That call may have undone earlier work, on which a retry would then rely.
func (c *Context) resumableCalls(err error) (calls []stepOrChildRef) {
	if _, hasFailedCall := errors.AsType[*StepError](err); !hasFailedCall {
		return c.resumableCallsAfterOwnError()
	}
	for _, cause := range rootCauses(err) {
		failure, ok := cause.(*StepError)
		if !ok {
			continue
		}
		call, isLast := c.resumableFailures[failure]
		// If the workflow called Wait twice on a child, it has already acted on the first Wait's error, so the child cannot be retried.
		if !isLast || c.activation.children.isAwaitedTwice(call.Child) {
			return nil
		}
		calls = append(calls, call)
	}
	slices.SortFunc(calls, func(a, b stepOrChildRef) int {
		return cmp.Or(cmp.Compare(a.Step, b.Step), cmp.Compare(a.Child, b.Child))
	})
	return slices.Compact(calls)
}

// rootCauses returns the errors in err's tree that wrap no other. A StepError counts as one even if it wraps a Code, so that resumableCalls
// finds it.
func rootCauses(err error) (all []error) {
	if _, ok := err.(*StepError); ok {
		return []error{err}
	}
	var wrapped []error
	if one := errors.Unwrap(err); one != nil {
		wrapped = []error{one}
	} else if joined, ok := err.(interface{ Unwrap() []error }); ok {
		wrapped = joined.Unwrap()
	}
	if len(wrapped) == 0 && err != nil {
		return []error{err}
	}
	for _, err := range wrapped {
		all = append(all, rootCauses(err)...)
	}
	return all
}

// commitOutcome stores the activation's outcome and acks its event. After a conflict, it applies the same outcome to the newer run.
//
// If the conflicting change concerns a pending call, the run gets another activation. Otherwise a signal that arrives during an activation
// would never wake the run.
//
// carried is nil, or the result of closePipeline.
func (a *activation) commitOutcome(o outcome, carried *checkpoint) error {
	var failure error
	a.locked(func() { failure = a.failure }) // all branches have ended, but a goroutine leaked by the workflow may still write
	bug, isBug := failure.(*bugError)
	switch {
	case isBug:
		a.log.Error("flow: a bug blocks the run", "run", a.initial.ID, "workflow", a.initial.DefinitionID, "error", bug)
	case errors.Is(failure, runlog.ErrRunEnded), failure != nil && !o.returned && !a.isPastStopTimeout():
		return ignoreErrRunEnded(failure)
	}
	ctx, cancel := a.WriteContext()
	defer cancel()
	a.view.mu.Lock()
	defer a.view.mu.Unlock()
	var inputs inputKeeper
	for droppedCalls := false; ; {
		r := *a.view.run
		err := a.carryOrFlush(&r, carried, bug)
		if err != nil {
			return err
		}
		ch := mongostore.Changes{Acks: []mongostore.Entry{a.event}}
		finished, err := a.applyOutcome(ctx, &r, &ch, o, bug)
		if err == nil {
			err = a.retryTransient(ctx, func() error { return inputs.keep(ctx, a.queue, a.view.run, &r) })
		}
		if err != nil {
			return err
		}
		err = a.retryTransient(ctx, func() error {
			if carried == nil {
				return a.commitShrinkingIfTooLarge(ctx, &r, ch)
			}
			_, err := a.runs.Commit(ctx, &r, ch) // must not drop replies to make room for a checkpoint that can be inserted instead
			return err
		})
		a.nudgeLimitsIfChanged(&r.Header, a.view.run.Tickets, r.Tickets, err)
		switch {
		case err == nil:
			a.pipeline.dropCarried()
			a.afterCommit(&r, finished, o, bug)
			return nil
		case errors.Is(err, mongostore.ErrTooLarge) && carried != nil:
			carried = nil
		case errors.Is(err, mongostore.ErrTooLarge) && !droppedCalls:
			droppedCalls = true
			bug = &bugError{message: "the result or the state of the pending calls does not fit the run: " + err.Error()}
			a.locked(func() {
				a.calls.revertLocked(a.initial.Calls)
				a.attempts.dropFailuresLocked()
			})
		case !errors.Is(err, mongostore.ErrConflict):
			return err
		}
		if err = a.view.reloadLocked(ctx); err != nil {
			return ignoreErrRunEnded(err)
		}
	}
}

// applyOutcome writes the activation's progress into r, and then finishes, continues, reactivates or suspends r, depending on o and bug.
// The result finished is the run as it ended, or nil if it has not ended. If unread signals start the run over, r becomes the new run, and
// finished is a copy of the old one.
func (a *activation) applyOutcome(ctx context.Context, r *run, ch *mongostore.Changes, o outcome, bug *bugError) (finished *run, _ error) {
	isDue, isClean := a.applyFinalProgress(r, o, bug)
	switch {
	case bug == nil && o.returned && o.status != "":
		return a.finishOrStartOver(ctx, r, ch, o)
	case bug == nil && o.returned:
		a.continueAsNew(r, ch, o)
	case isDue:
		r.activate(ch)
	default:
		a.locked(func() { r.suspend(ch, a.children.pendingCallsLocked()) })
	}
	r.setCleanVersion(isClean)
	return nil, nil
}

// applyFinalProgress writes the activation's state into r. isDue reports whether the run needs another activation at once.
func (a *activation) applyFinalProgress(r *run, o outcome, bug *bugError) (isDue, isClean bool) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	a.applyProgressLocked(r)
	a.stream.ApplyTo(&r.Stream)
	r.setZone(a.calls.schedulePosition)
	a.tickets.dropUnusedLocked(r, bug != nil || o.returned)
	wasInterrupted := r.Wakeups != a.initial.Wakeups || bug == nil && slices.ContainsFunc(r.Tickets, isAdmittedStepTicket)
	heldWait, isHoldOutdated := a.signals.blockingBugLocked(r)
	isDue = wasInterrupted || bug == nil && (a.branches.hasYielded || a.failure != nil || a.signals.hasUncheckedLocked(r) || isHoldOutdated)
	if bug != nil {
		r.Blocked = a.blockedState(bug)
	} else {
		r.Blocked = callState{}
	}
	r.applyDifferences(bug)
	// A replay that failed before any new checkpoint keeps the stored labels, because it may have missed a later SetLabel.
	if bug == nil && (a.failure == nil || a.calls.hasNewCheckpoint || o.returned) {
		r.Labels = maps.Clone(a.labels)
	}
	r.Failing = a.attempts.longestFailingLocked(r, !a.calls.hasNewCheckpoint && (a.branches.hasYielded || a.failure != nil))
	if bug != nil {
		r.Failing = bug.toFailing(r.Blocked.Since)
	}
	// A held wait blocks the run too. Unlike a bug, it has stopped no other branch. The other branches keep their tickets,
	// because one of them may still read the signal that holds the wait.
	if heldWait != nil && bug == nil && !isDue {
		r.Blocked = a.blockedState(heldWait)
		r.Failing = heldWait.toFailing(r.Blocked.Since)
	}
	return isDue, a.clean.endsCleanLocked(a.failure != nil)
}

func (a *activation) continueAsNew(r *run, ch *mongostore.Changes, o outcome) {
	next := a.newGeneration(o.value)
	r.keepFirstArguments(next.Generation)
	r.Cancelled = r.CurrentCancellation()
	if !r.Cancelled.At.IsZero() {
		r.Cancelled.ValidIn = next.Generation
	}
	next.SignalsBefore, next.UnreadBefore = a.signalsThatWouldLoop(r)
	a.locked(func() {
		next.Calls = a.calls.nextGenerationCalls
		r.Signals = slices.DeleteFunc(slices.Clone(r.Signals), func(s signal) bool { return s.Number <= a.signals.lastTaken })
	})
	next.InheritedCancel = r.Cancel
	r.endPeriod(runformat.EndedByContinue, next.Generation, a.history.Count(), a.opts.KeepPeriods, a.now())
	if o.target != nil {
		r.moveTo(o.target.workflow)
	}
	r.GenerationState = next
	r.Restarts++
	r.activate(ch)
}

// applyFinalStatus finishes r with the outcome of a function that has returned.
func (a *activation) applyFinalStatus(r *run, ch *mongostore.Changes, o outcome) {
	hasChildren := len(r.ChildQueues) > 0 && r.hasAttachedChildNotDone(a.history.All())
	// A child can inherit r's deadline, so its timeout can end the function before r is marked as timed out. Mark r now.
	if hasChildren && r.isPastDeadline(a.now()) && o.status != runformat.Done {
		r.markTimedOut()
	}
	if r.TimedOut && o.status == runformat.Cancelled {
		code, text := decodeFailure(o.message)
		o.message = encodeFailure(code, runformat.TimedOutPrefix+text)
	} else if r.TimedOut && !o.sawCancel && !hasChildren { // the timeout cancelled nothing; clear it so that Resume can continue the run
		r.Cancel = false
		r.TimedOut = false
		r.Parent.Cancelled = false
		r.ChildrenCancelled = false
		r.Cancelled = cancellation{}
	}
	if o.status != runformat.Failed && !r.TimedOut {
		r.clearSignalStartFlags()
	}
	if r.ChildrenAbandoned {
		o.failedCalls = nil
	}
	// The result may need the space. If the run is later rewound and starts over, it does so with its latest input and labels.
	if o.status == runformat.Done && r.FirstInput.Size()+o.value.Size() > maxInputOrResultBytes {
		r.FirstInput = payload{}
		r.FirstOptions = runformat.FirstOptions{}
	}
	r.Result = o.value
	r.finish(ch, o.status, o.message)
	if o.status == runformat.Failed {
		r.FailedIn = r.Generation
	}
	r.setFailedCalls(o.failedCalls)
	r.dropTickets(func(ticket) bool { return true })
}

// blockedState returns the new value of run.Blocked after this activation has met a bug. It counts one more attempt, and sets the backoff.
func (a *activation) blockedState(bug *bugError) callState {
	now := a.now()
	before := a.initial.Blocked
	backoff := min(time.Second<<min(before.Attempts, 10), bug.maxBackoff())
	since := cmp.Or(before.Since, now)
	until := roundUpForTimer(now.Add(backoff))
	return callState{Since: since, Until: until, Attempts: before.Attempts + 1, Error: toStorableText(bug.message), Pending: true}
}

func (a *activation) afterCommit(r, finished *run, o outcome, bug *bugError) {
	if bug == nil && r.Blocked.Pending { // an unread signal holds a wait, which blocks the run; see applyFinalProgress
		a.log.Error("flow: a bug blocks the run", "run", r.ID, "workflow", r.DefinitionID, "error", r.Blocked.Error)
	}
	if finished != r {
		a.announceReplies(a.view.run, r)
	}
	if o.returned && !r.Blocked.Pending && !a.view.run.IsUndoing() {
		a.logMaskedFailures(o)
	}
	if finished != nil {
		a.warnOfUnreadSignals(finished, finished.Signals)
	}
	switch {
	case finished == r:
		a.announceFinishedRun(a.queue, r)
	case finished != nil: // callers of Result keep waiting, because the sender of the signal expects the new run's result
		a.reportEnd(a.queue, finished)
		a.warnIfReplacedRunFailed(finished.Header)
		a.nudgeLimitIfQueued(a.ctx, r)
	case r.Generation == a.initial.Generation:
		a.histories.Put(a.history)
	}
}

// logMaskedFailures logs the failed steps that the status CANCELLED would hide. It is not rate-limited, because an operator must check
// each such run.
func (a *activation) logMaskedFailures(o outcome) {
	if len(o.maskedFailures) > 0 {
		a.cfg.Logger.Error("flow: a cancelled workflow has returned the errors of failed steps; check whether its clean-up is complete",
			"run", a.initial.ID, "workflow", a.initial.DefinitionID, "steps", quoteNames(o.maskedFailures))
	}
}
