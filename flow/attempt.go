package flow

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"strings"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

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
	case try.hasUnusableResult:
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
	return !isClassified || errors.Is(err, context.Canceled) ||
		strings.Contains(err.Error(), context.Canceled.Error()) || strings.Contains(err.Error(), runner.ErrStopped.Error())
}

// recordFailedAttempt stores the step's error if it is final. Otherwise it sets the backoff and returns nil. A postponed attempt
// has a backoff too, but does not count.
func (c *Context) recordFailedAttempt(try *attempt, err error) *checkpoint {
	a, s := c.activation, try.step
	s.state.Error, s.state.Interrupted, s.state.MustFinish = toStorableText(err.Error()), false, s.IgnoreCancel
	ownErr := runner.LimitPostponements(&s.state.Postponed, try.err) // the interceptor's error may hide a postponement
	isCounted := !runner.IsPostponed(ownErr)
	if isCounted {
		s.state.Attempts = try.number
		a.attempts.noteFailure(s)
	}
	if isCounted && try.isFinalFailure(err) {
		a.log.Info("flow: step failed and will not be retried",
			"run", c.RunID(), "step", s.name, "attempt", try.number, "error", err, "idempotency_key", try.id().key())
		message := encodeError(errors.Join(try.err, err), err.Error()) // the interceptor's error may hide the step's code too
		cp := &checkpoint{Name: s.checkpointName, Kind: runlog.KindError, Message: message, Attempts: try.number}
		cp.StreamAttempt, cp.Role = try.streamAttemptID, s.role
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
	case t.role == runformat.ActionRole: // an interceptor cannot know that the action has had no effect
		return runner.IsPermanent(t.err)
	}
	isExhausted := t.MaxAttempts > 0 && t.number >= t.MaxAttempts
	return isExhausted || t.hasUnusableResult || runner.IsPermanent(err)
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
	info.Action, info.Undo = t.action, t.role == runformat.UndoRole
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
	if t.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, t.Timeout)
		defer cancel()
	}
	if t.isTransaction {
		t.err = t.callInTransaction(ctx, releaseSlot)
	} else {
		t.result, t.err = t.callFunction(ctx)
	}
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
	t.branch.activation.values.markWhole(cp)
	return t.branch.stampCheckpoint(cp, t.state.Since), nil
}
