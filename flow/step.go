package flow

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"os"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// StepOptions configures the attempts of a step. A zero field takes its value from Options.Step.
type StepOptions struct {
	// MaxAttempts is the number of attempts after which the step fails with a *StepError. By default, or if it is negative, there is no limit.
	// An attempt that ends in a crash or a lost lease does not count, so the step can be called more often. A step that panics is retried even
	// beyond the limit.
	MaxAttempts int
	// Timeout ends the ctx of one attempt, in real time. A positive value is the ctx's deadline. The default cancels the ctx after an hour,
	// and sets no deadline. A negative value means no timeout. The engine always waits for the step to return, so a step that ignores its
	// ctx keeps its worker. A result that arrives late is kept, except that of a Transaction.
	Timeout time.Duration
	// Backoff returns the delay after a failed attempt, given its number from 1. The default is a random delay (full
	// jitter) whose limit starts at 200 ms and doubles up to 1 minute.
	Backoff func(attempt int) time.Duration
	// IgnoreCancel keeps the step from returning ErrCancelled; a later call returns it instead. Engine.Cancel can then neither skip the step
	// nor end its retries. Set it on a step that undoes an effect, on each step that your own code undoes, and on a step whose failed attempt
	// may have had an effect. Prefer RegisterAction, because your own code can miss the refund. See
	// docs/flow/sagas.md#hand-written-compensation.
	IgnoreCancel bool
	// Interruptible ends the attempt's ctx, with the cause ErrCancelled, when the run is cancelled, times out or is terminated. The engine
	// still waits for the attempt, and keeps its result. If the interrupted attempt returns any error, the step returns ErrCancelled, so set
	// the option only if an unfinished attempt needs no undoing. IgnoreCancel turns it off. See docs/flow/cancellation.md#caveats.
	Interruptible bool
	// MayRepeatAfterCrash lets the step return before its checkpoint is stored, so that consecutive steps share one write. After a crash, a
	// lost lease or a database outage, up to ten such steps of a branch may execute again, possibly with other results. Set it only where that
	// is harmless, as for reads and computations, and never on a step that needs undoing. In Options.Step, it applies to every Step and Do,
	// and a step cannot turn it off. Transaction ignores it, and so does a step with a Ticket. See
	// docs/flow/steps.md#steps-that-may-repeat.
	MayRepeatAfterCrash bool
	// Ticket makes each attempt wait for a slot of a Limit, and hold it until the attempt has ended. The wait does not count against Timeout.
	// The run is blocked if the ticket is invalid, or names a limit that the run or an ancestor has in its StartOptions.Ticket. See
	// docs/flow/limits.md#slots.
	Ticket Ticket
}

func (o StepOptions) withDefaults(defaults StepOptions) StepOptions {
	if o.Backoff == nil {
		o.Backoff = defaults.Backoff
	}
	o.MaxAttempts = cmp.Or(o.MaxAttempts, defaults.MaxAttempts)
	o.Timeout = cmp.Or(o.Timeout, defaults.Timeout)
	o.Ticket = cmp.Or(o.Ticket, defaults.Ticket)
	o.Interruptible = o.Interruptible || defaults.Interruptible
	o.IgnoreCancel = o.IgnoreCancel || defaults.IgnoreCancel
	o.MayRepeatAfterCrash = o.MayRepeatAfterCrash || defaults.MayRepeatAfterCrash
	return o
}

// StepInfo describes an attempt to Options.Interceptor.
type StepInfo struct {
	RunID, Workflow, Step string
	// Attempt is the number of the attempt, from 1.
	Attempt int
	// Carried is what Config.Carry returned when Start was called for the run or for its oldest ancestor. It may be nil.
	Carried map[string]string
	// Action is the registered name, if the attempt belongs to an action.
	Action string
	// Undo means that the attempt undoes the action. Step is then "undo <step>".
	Undo bool
	// Kept is set only if the call reports a Keep instead of an attempt, and holds the names of the kept steps. Step is then
	// "keep <last step>", next does nothing, and an error is ignored. A crash or the end of an activation can skip the report.
	Kept []string
}

// Step calls fn until it succeeds, and returns its result as decoded from the step's checkpoint. That checkpoint is durable before the next
// call has any effect. A replay returns the stored result without calling fn. Results are JSON by default; see docs/values.md.
//
// fn executes at least once, and again after an error or a crash. So pass IdempotencyKey(ctx) to the service that fn calls, which can then
// ignore a repeated request. fn must not use c. Its ctx ends when the attempt returns or exceeds StepOptions.Timeout, if the engine loses
// the run's lease, or if a shutdown takes too long; see also StepOptions.Interruptible.
//
// name must be unique in the run; in a loop, include the item. opts takes at most one value.
//
// By default, a failed attempt is retried forever, after a backoff or the delay of mongostore.RetryAfter. To end the retries, return
// mongostore.Permanent(err) from fn, or set StepOptions.MaxAttempts.
//
// If fn succeeds with a result that cannot be encoded in 15 MiB and decoded again, the run is blocked, even if it is cancelled. It stays
// blocked until Engine.ResolveStep supplies a result, or Engine.Resume calls fn again. See docs/flow/redo-and-rewind.md#a-result-that-cannot-be-stored.
//
// Returns a *StepError once the retries have ended. errors.Is finds none of fn's errors in a StepError, except a Code. The only other error
// is ErrCancelled. Step does not report a shutdown or a database outage, because the engine then stops the workflow function and continues
// the run later.
func Step[T any](c *Context, name string, fn func(context.Context) (T, error), opts ...StepOptions) (T, error) {
	return stepWithResult(c, &step{name: name}, fn, opts)
}

// Do is a Step without a result.
func Do(c *Context, name string, fn func(context.Context) error, opts ...StepOptions) error {
	c.beginCall()
	defer c.endCall()
	s := &step{name: name}
	if fn != nil {
		s.fn = func(ctx context.Context) (payload, error) { return payload{}, fn(ctx) }
	}
	_, err := c.callStep(s, opts)
	return err
}

// Transaction is a Step whose writes are applied exactly once, because they commit in one transaction with its checkpoint. fn must pass its
// ctx to each call, use the store's client, and return every server error. It may run again after a write conflict. In other respects the
// transaction behaves like outbox.Store.Transaction.
//
// Writes through version 1 of the MongoDB driver silently miss the transaction, so a retry applies them again. See
// docs/servers.md#version-1-of-the-driver.
//
// Keep slow work out of fn: the server aborts a transaction after 60 s by default, which blocks the run. A standalone server has no
// transactions, and also blocks the run. A result that cannot be stored rolls the writes back, and blocks the run as in Step.
//
// Returns the errors of Step. See docs/flow/steps.md#transactions.
func Transaction[T any](c *Context, name string, fn func(context.Context) (T, error), opts ...StepOptions) (T, error) {
	return stepWithResult(c, &step{name: name, isTransaction: true}, fn, opts)
}

func stepWithResult[T any](c *Context, s *step, fn func(context.Context) (T, error), opts []StepOptions) (T, error) {
	c.beginCall()
	defer c.endCall()
	if fn != nil {
		s.fn = func(ctx context.Context) (payload, error) {
			v, err := fn(ctx)
			if err != nil {
				return payload{}, err
			}
			return encodeStepResult(c.activation.Engine, v)
		}
	}
	cp, err := c.callStep(s, opts)
	return decodeCallResult[T](c, cp, err)
}

// step is a call of Step, Do, Transaction or Action.Do, or the undo of an action.
type step struct {
	StepOptions
	name, checkpointName string
	fn                   func(context.Context) (payload, error)
	isTransaction        bool
	isInternal           bool // Options.Interceptor does not see the step
	state                callState

	role        runformat.StepRole
	action      string                  // the registered name, for an action or its undo
	encodeInput func() (payload, error) // nil unless the step is an action whose input is not stored yet
	ownTicket   Ticket                  // the Ticket of a call of Action.Do, without any default
}

func (c *Context) callStep(s *step, opts []StepOptions) (*checkpoint, error) {
	a := c.activation
	own, err := atMostOne(opts)
	if s.fn == nil {
		err = invalid("fn", "must not be nil")
	}
	c.blockIfInvalid("step", cmp.Or(validateName("name", s.name), err))
	s.StepOptions = own.withDefaults(a.opts.Step)
	s.MayRepeatAfterCrash = s.MayRepeatAfterCrash && !s.isTransaction && s.Ticket == (Ticket{})
	if s.MayRepeatAfterCrash {
		c.pipelinedStepCount++
	}
	s.role = runformat.PlainRole
	if own.IgnoreCancel {
		s.role = runformat.PaymentRole
	}
	return c.replayOrExecuteStep(s)
}

func (c *Context) replayOrExecuteStep(s *step) (*checkpoint, error) {
	a := c.activation
	c.blockIfRoleChanged(s)
	a.noteStep(s)
	var cp *checkpoint
	s.checkpointName, cp = c.replayLatestResume(runformat.StepCall, s.name, a.initial.Resumes[s.name])
	if cp == nil {
		cp = c.retryUntilStored(s)
	}
	return cp, c.noteResumableFailure(c.deliverCheckpointError(cp, s.name), stepOrChildRef{Step: s.name})
}

// retryUntilStored attempts the step until it has a checkpoint, unless the branch stops first.
func (c *Context) retryUntilStored(s *step) *checkpoint {
	a := c.activation
	a.tickets.validateAndNoteStepTicket(c, s)
	c.confirmHistoryIsComplete()
	c.preparePipelineForStep(s)
	s.state, _ = a.calls.stateOrNew(s.checkpointName, a.now)
	if s.state.Attempts > 0 {
		a.attempts.noteFailingStep(s)
	}
	s.state.Role = s.role
	s.state.Origin = c.origin()
	s.IgnoreCancel = s.IgnoreCancel || s.state.MustResolve // Resume repeats a step that has had its effect, so nothing may skip it
	defer c.setRetriesPastTimeSlice(false)
	defer c.recordStepIfBranchStopped(s)
	for seenRetryRequests := a.initial.RetryRequests; ; {
		changed := a.branches.nextChangeChannel()
		r := c.recentRun(time.Time{})
		if r.RetryRequests != seenRetryRequests { // Resume was called since the last check, so retry at once
			s.state.Until = time.Time{}
			seenRetryRequests = r.RetryRequests
			a.locked(func() { a.calls.noteRetryRequestLocked(s.checkpointName, r.RetryRequests) })
		}
		isBackingOff := a.now().Before(s.state.Until)
		t := a.tickets.ticketOf(r, s)
		if isBackingOff || s.needsRecord() || provesStepHasNotBegun(t, s) {
			c.cancelGuard.foundStepWaiting()
		} else if s.state.Interrupted {
			c.cancelGuard.foundInterruptedAttempt()
		}
		switch {
		case s.state.Cancelled, !s.IgnoreCancel && c.cancelGuard.allowsCancel() && c.mustCancel(r):
			a.tickets.release(t)
			return c.cancelStep(s.checkpointName, s.state)
		case isBackingOff:
			a.tickets.release(t)
			c.awaitBackoff(s, changed, s.state.Until)
		case !ticketMatchesStep(t, s):
			a.tickets.replaceTicket(c, s, t)
		case t.IsWaiting():
			a.tickets.awaitSlot(c, s, changed)
		// Only failing steps are left after the time slice. Park, so that the run is suspended and does not occupy a worker throughout an outage.
		case c.retriesPastTimeSlice && a.branches.areAllOnlyRetrying():
			c.awaitBackoff(s, changed, a.now().Add(maxBackoffInMemory))
		case !c.mayBeginStepOrChild(changed):
		case s.needsRecord():
			c.recordAction(s)
		case c.mustStoreAsPending(r, s):
			s.state.Interrupted = true
			a.calls.setPending(s.checkpointName, s.state)
			c.saveOrYield(func(r *run) bool { return r.Calls[s.checkpointName].Interrupted })
		default:
			if cp := c.attemptStep(s, t); cp != nil {
				return cp
			}
			c.setRetriesPastTimeSlice(a.isPastTimeSlice())
			if a.userStore.HasCustomClock() && (s.IgnoreCancel || !c.mustCancel(c.recentRun(time.Time{}))) {
				c.awaitBackoff(s, a.branches.nextChangeChannel(), time.Time{}) // park, or a zero backoff would loop forever on a test's clock
			}
		}
	}
}

// mustStoreAsPending reports whether the step must be stored as pending before its next attempt. A step that hangs or kills its process
// normally leaves no record in r, so ResolveStep could not resolve it. After two failed deliveries of the run, a step that may have caused
// them is therefore recorded first. An action needs no such entry, because its input is stored before its first attempt.
func (c *Context) mustStoreAsPending(r *run, s *step) bool {
	return c.activation.event.Attempt > 2 && s.action == "" && !c.cancelGuard.allowsCancel() && !hasAttempt(r.Calls[s.checkpointName])
}

// recordStepIfBranchStopped records that the branch has stopped at the step, and whether an attempt was left without an outcome.
func (c *Context) recordStepIfBranchStopped(s *step) {
	if !c.stopped.Load() {
		return
	}
	a := c.activation
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	call := a.calls.byName[s.checkpointName]
	call.Since = s.state.Since
	call.Interrupted = s.state.Interrupted
	call.Role = s.role
	call.Origin = s.state.Origin
	if c.cancelGuard.mayBeBehindOtherProcess() && call.Pending { // a crashed process may have completed the step without storing it
		call.Interrupted = true
		a.clean.notePossibleCrashedAttemptLocked()
	}
	a.calls.setLocked(s.checkpointName, call)
}

const maxBackoffInMemory = time.Second

// awaitBackoff waits until the given time, or until the channel changed is closed. During a short backoff the branch counts as working, so
// the run is not suspended. A longer backoff parks the branch. With a custom clock even a short backoff parks the branch, because a test
// may advance that clock only after the run is suspended.
func (c *Context) awaitBackoff(s *step, changed <-chan struct{}, until time.Time) {
	a := c.activation
	a.calls.setPending(s.checkpointName, s.state)
	isShort := !c.retriesPastTimeSlice && !a.userStore.HasCustomClock() && until.Sub(a.now()) <= maxBackoffInMemory
	if isShort && c.awaitChange(changed, nil, until) || !isShort && c.park(parkedForBackoffOrSlot, changed, until) {
		return
	}
	if s.state.Until.IsZero() { // without a backoff no timer would wake the run, so ask for another activation
		c.yield()
	}
	c.stop()
}

// attempt is one try of a step. The goroutine that calls the step's function fills it in.
type attempt struct {
	*step
	branch         *Context
	number         int
	admittedTicket ticket // the admitted ticket under which the attempt runs; zero without StepOptions.Ticket

	wasCalled              bool
	userCallsInProgress    int   // calls of the interceptor and the function that have not returned; positive after a panic
	err                    error // the error of the step's function, or of its transaction
	result                 *checkpoint
	isTransactionCommitted bool  // the step's transaction has committed, so the checkpoint in result is already stored
	wasAbortedAsObsolete   bool  // the transaction was aborted, because the step already has a checkpoint or the run has ended
	errEndingActivation    error // a bug or a database error, which ends the activation and does not count as an attempt

	returnedBeforeShutdown bool
	isCancellable          bool // Engine.Cancel ends the ctx of this attempt
	wasInterrupted         bool
	streamAttemptID        int64 // the value of Item.Attempt in the stream items that this attempt emits; 0 if it has emitted no item
}

// attemptStep tries the step once, and returns its checkpoint. It returns nil if the step must be retried.
func (c *Context) attemptStep(s *step, slot ticket) *checkpoint {
	a := c.activation
	defer a.tickets.release(slot) // each attempt needs a new ticket
	try := &attempt{step: s, branch: c, admittedTicket: slot, number: s.state.Attempts + 1, isCancellable: c.isInterruptibleByCancel(s)}
	defer a.branches.trackAttemptForEviction()()
	a.clean.addUnresolvedAttempts(1)
	s.state.Interrupted = true // set in advance: if the branch stops during the attempt, the run records that the step may have had an effect
	end := a.attempts.noteRunning(try)
	err := runner.CallHandler(a.log, a.initial.ID+": "+s.checkpointName, try.callThroughInterceptor)
	end()
	cp := c.recordOutcome(try, err)
	a.clean.addUnresolvedAttempts(-1) // not deferred, because the attempt must stay unresolved if the branch stops before this line
	return cp
}

func (c *Context) recordOutcome(try *attempt, err error) *checkpoint {
	a := c.activation
	switch {
	case c.stopped.Load(): // the step's function used the flow Context, which aborted that function, so there is no result to store
		c.stop()
	case try.isTransactionCommitted:
		a.recordNewCheckpoint(try.result)
		c.cancelGuard.gotNewCheckpoint()
		return try.result
	case try.wasAbortedAsObsolete: // another process may have stored the step's checkpoint, which a new activation will replay
		c.restartActivation()
	case try.result != nil:
		return c.storeOrQueueCheckpoint(try.step, try.result)
	case try.errEndingActivation != nil:
		c.stopIf(try.errEndingActivation)
	case try.hasUnusableResult():
		c.blockForOperator(try, try.describeUnusableResult())
	case a.ctx.Err() != nil && !a.isPastStopTimeout(): // the lease is lost: store no error, as the new holder may succeed
		c.stopIf(context.Cause(a.ctx))
	case try.wasInterrupted:
		c.recordInterruption(try.step)
		return nil
	case a.branches.hasShutdownBegun() && !try.returnedBeforeShutdown && mayStemFromShutdown(err):
		c.yield()
	}
	return c.recordFailedAttempt(try, err)
}

// mayStemFromShutdown reports whether a shutdown may have caused a step's error. An error wrapped by Permanent or
// RetryAfter qualifies only if it reports a cancelled ctx. The check includes the error's text, because many clients do
// not wrap the ctx's error.
func mayStemFromShutdown(err error) bool {
	isClassified := runner.IsPermanent(err) || runner.HasRetryAfter(err)
	return !isClassified || reports(err, context.Canceled) || reports(err, runner.ErrStopped)
}

// stemsFromTimeout reports whether an attempt has exceeded its timeout, and err says that it was cut short.
func stemsFromTimeout(err error) bool {
	return runner.IsTimedOut(err) &&
		(reports(err, context.Canceled) || reports(err, context.DeadlineExceeded) || reports(err, os.ErrDeadlineExceeded))
}

func reports(err, cause error) bool {
	return errors.Is(err, cause) || strings.Contains(err.Error(), cause.Error())
}

// recordFailedAttempt stores the step's error if it is final. Otherwise it sets the backoff and returns nil. A postponed attempt
// has a backoff too, but does not count.
func (c *Context) recordFailedAttempt(try *attempt, err error) *checkpoint {
	a := c.activation
	s := try.step
	s.state.Error = toStorableText(err.Error())
	s.state.Interrupted = false
	ownErr := runner.LimitPostponements(&s.state.Postponed, try.err) // the interceptor's error may hide a postponement
	isCounted := !runner.IsPostponed(ownErr)
	if isCounted {
		s.state.Attempts = try.number
		a.attempts.noteFailure(s)
	}
	if isCounted && try.isFinalFailure(err) {
		if s.state.MustResolve {
			c.blockForOperator(try, "its result was not stored, and the attempt after a resume has failed: "+err.Error())
		}
		a.log.Info("flow: step failed and will not be retried",
			"run", c.RunID(), "step", s.name, "attempt", try.number, "error", err, "idempotency_key", try.id().key())
		message := encodeError(errors.Join(try.err, err), err.Error()) // the interceptor's error may lack the Code of the step's error
		cp := &checkpoint{Name: s.checkpointName, Kind: runlog.KindError, Message: message, Attempts: try.number}
		cp.StreamAttempt = try.streamAttemptID
		cp.Role = s.role
		return c.storeOrQueueCheckpoint(s, c.stampCheckpoint(cp, s.state.Since))
	}
	if runner.IsPostponed(try.err) {
		err = ownErr
	}
	delay := runner.NewRetryPolicy(-1, 0, s.Backoff).Delay(a.log, try.number, err)
	a.log.Info("flow: step failed and will be retried",
		"run", c.RunID(), "step", s.name, "attempt", try.number, "again_in", delay, "error", err, "idempotency_key", try.id().key())
	s.state.Until = roundUpForTimer(a.now().Add(delay))
	c.cancelGuard.attemptFailed()
	a.calls.setPending(s.checkpointName, s.state)
	return nil
}

// isFinalFailure reports whether err, as Options.Interceptor has returned it, ends the step's retries.
func (t *attempt) isFinalFailure(err error) bool {
	switch panicked := t.userCallsInProgress > 0; {
	case panicked, t.role == runformat.UndoRole:
		return false
	// A failed action is not undone. An interceptor cannot know that the action has had no effect, and nor can an attempt that was cut short.
	case t.role == runformat.ActionRole:
		return runner.IsPermanent(t.err) && !stemsFromTimeout(t.err)
	}
	isExhausted := t.MaxAttempts > 0 && t.number >= t.MaxAttempts
	return isExhausted || runner.IsPermanent(err)
}

var errNoResult = errors.New("the step did not return: it panicked, or Options.Interceptor did not call next")

// callThroughInterceptor calls the step through Options.Interceptor. Its error matters only if the attempt has no result.
func (t *attempt) callThroughInterceptor() error {
	wait.GrowStack()
	a := t.branch.activation
	ctx := t.withStepID(a.ctx)
	if t.isInterruptible() {
		var end func()
		ctx, end = a.interruptions.registerAttempt(ctx, t)
		defer end()
		a.syncer.wake()
	}
	if a.opts.Interceptor == nil || t.isInternal {
		return t.call(ctx)
	}
	info := a.newStepInfo(t.name, t.number)
	info.Action = t.action
	info.Undo = t.role == runformat.UndoRole
	t.userCallsInProgress++
	err := a.opts.Interceptor(ctx, info, t.call)
	t.userCallsInProgress--
	return cmp.Or(err, t.err, errNoResult)
}

func (a *activation) newStepInfo(step string, attempt int) StepInfo {
	r := a.initial
	return StepInfo{RunID: r.ID, Workflow: r.DefinitionID, Step: step, Attempt: attempt, Carried: maps.Clone(r.Carried)}
}

func (t *attempt) id() stepID { return stepID{t.branch.activation.generationID(), t.checkpointName} }

func (t *attempt) withStepID(ctx context.Context) context.Context {
	return context.WithValue(mongox.InHandler(ctx), stepContextKey{}, t.id())
}

func (t *attempt) call(ctx context.Context) error {
	if t.wasCalled {
		return invalid("Options.Interceptor", "must call next only once")
	}
	t.wasCalled = true
	t.userCallsInProgress++
	ctx = t.withStepID(ctx) // set the step's ID again, because the interceptor may have passed an unrelated ctx
	a := t.branch.activation
	var releaseSlot func()
	if t.isTransaction {
		releaseSlot = a.transactionSlots.acquire(ctx, a.checkpoints.Coll.Pool().MaxWrites())
		defer releaseSlot()
	}
	a.tickets.markBegun(t.admittedTicket)
	t.err = runner.CallWithTimeout(ctx, "StepOptions.Timeout", t.Timeout, func(ctx context.Context) (err error) {
		if t.isTransaction {
			return t.callInTransaction(ctx, releaseSlot)
		}
		t.result, err = t.callFunction(ctx)
		return err
	})
	t.userCallsInProgress--
	t.returnedBeforeShutdown = !a.branches.hasShutdownBegun()
	return t.err
}

func (t *attempt) callFunction(ctx context.Context) (*checkpoint, error) {
	data, err := t.callWithEmitter(ctx)
	if err != nil {
		return nil, err
	}
	cp := &checkpoint{Name: t.checkpointName, Kind: runlog.KindResult, Data: data, Attempts: t.number, StreamAttempt: t.streamAttemptID}
	cp.Role = t.role
	return t.branch.stampCheckpoint(cp, t.state.Since), nil
}

// IdempotencyKey returns 32 hexadecimal digits that identify the step to which ctx belongs, or "" outside a step. The
// key is the same for all attempts, also after Resume. It differs between steps and runs, after ContinueAsNew, Rewind or a rerun,
// when Redo begins a run again, and when the ID of a deleted run is used again.
func IdempotencyKey(ctx context.Context) string {
	id, _ := ctx.Value(stepContextKey{}).(stepID)
	return id.key()
}

// IdempotencyKey returns the key under which the described period has made or will make a call. call is the Name of a Checkpoint, a Pending
// or an Attempt, such as "step charge", "action charge" or "undo charge". It may also name a step that the run has not reached yet.
//
// The result is empty if the call is no step, action or undo. It is also empty for the finished steps of an older period that began with a
// Rewind and is stored without their keys.
func (d *Description) IdempotencyKey(call string) string {
	if key, isFinished := d.keysByCall[call]; isFinished {
		return key
	}
	return stepID{d.generation, call}.key()
}

type stepContextKey struct{}

type stepID struct {
	generationID
	call string
}

// key returns "" unless the call is a step, an action or an undo.
func (id stepID) key() string {
	call := runformat.ParseCall(id.call)
	switch call.Kind {
	case runformat.StepKind, runformat.ActionKind:
	case runformat.UndoKind:
		call.Name = id.call + "\x00" // no valid name has a NUL, so a step named "undo charge" has another key
	default:
		return ""
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%s", id.Generation.Hex(), id.Run, call.Name))
	return hex.EncodeToString(sum[:16])
}

// unknownKey is the EarlierKey of a checkpoint that a rewind has copied, if the step's original idempotency key was not recorded.
const unknownKey = "unknown"

// keyOfCheckpoint returns the key with which the call of cp was made, or "" if that is unknown. A checkpoint that a rewind has copied into
// g was made with the key of an earlier generation.
func keyOfCheckpoint(g generationID, cp *checkpoint, lacksKeys bool) string {
	switch {
	case lacksKeys, cp.EarlierKey == unknownKey:
		return ""
	case cp.EarlierKey != "":
		return cp.EarlierKey
	}
	return stepID{g, cp.Name}.key()
}
