package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Action is a registered effect with input In and result Out, which the engine can undo. It is safe for concurrent use.
type Action[In, Out any] struct{ name string }

// registeredAction holds an action's functions. They take the stored input and result, so the engine can finish or undo the action without
// calling the workflow function.
type registeredAction struct {
	opts StepOptions
	do   func(ctx context.Context, runID string, input payload) (payload, error)
	undo func(ctx context.Context, input, result payload) error
	// checkValues returns a bug unless the functions can decode the stored values. result is nil if the action has no outcome.
	checkValues func(a *activation, record, result *checkpoint) error
}

// RegisterAction adds an action to e under a name, which each run stores. A run that ends FAILED or CANCELLED, except by Engine.Terminate,
// has undone every action that succeeded and was not made final by Keep. That holds however a deploy has changed the workflow function.
//
// Both functions execute at least once, and each has its own IdempotencyKey. do is retried until it succeeds or returns an error wrapped by
// mongostore.Permanent. Return that error only if no attempt has an effect, even one in flight, because the action is then not undone. undo
// gets the input and the result of do. It is retried until it succeeds, even after Permanent.
//
// opts takes at most one value, which applies to both functions. It may set only Timeout, Backoff and Ticket, and only those take their
// defaults from Options.Step. See docs/flow-reference.md#open-actions.
//
// RegisterAction panics if an argument is nil or invalid, if another action has the name, or if Run or Drain is in progress.
func RegisterAction[In, Out any](
	e *Engine, name string, do func(context.Context, In) (Out, error), undo func(context.Context, In, Out) error, opts ...StepOptions,
) *Action[In, Out] {
	o, err := actionOptions(opts, e.opts.Step)
	if do == nil || undo == nil {
		err = invalid("do and undo", "must not be nil")
	}
	if err != nil {
		panic(fmt.Sprintf("flow: RegisterAction: %v", err))
	}
	def := &registeredAction{opts: o, checkValues: checkActionValues[In, Out]}
	def.do = func(ctx context.Context, runID string, input payload) (payload, error) {
		in, err := decodeAs[In](e, input)
		if err != nil {
			return payload{}, invalid("in", err.Error())
		}
		out, err := do(ctx, in)
		if err != nil {
			return payload{}, err
		}
		result, err := encodeAs[Out](e, runID, "result", out, maxStepResultBytes)
		if err != nil { // keep only the text; if a Codec returned Permanent, a successful action would count as failed and never be undone
			return payload{}, errors.New(err.Error())
		}
		return result, nil
	}
	def.undo = func(ctx context.Context, input, result payload) error {
		in, inErr := decodeAs[In](e, input)
		out, outErr := decodeAs[Out](e, result)
		if err := cmp.Or(inErr, outErr); err != nil {
			return fmt.Errorf("the action's input or result %w", err)
		}
		return undo(ctx, in, out)
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.checkNewNameLocked("RegisterAction", name, e.actionsByName[name] != nil)
	e.actionsByName = withKey(e.actionsByName, name, def)
	return &Action[In, Out]{name}
}

func actionOptions(opts []StepOptions, defaults StepOptions) (StepOptions, error) {
	o, err := atMostOne(opts)
	if o.MaxAttempts != 0 || o.IgnoreCancel || o.Interruptible || o.MayRepeatAfterCrash {
		err = invalid("opts", "must not set MaxAttempts, IgnoreCancel, Interruptible or MayRepeatAfterCrash")
	}
	return o.withDefaults(StepOptions{Timeout: defaults.Timeout, Backoff: defaults.Backoff, Ticket: defaults.Ticket}), err
}

// Do executes the action as a step with the given name, and returns its result. name must be unique among the run's steps and actions. One
// Action can serve many calls, each with its own name.
//
// Do stores in before the first attempt, and blocks the run if in cannot be encoded in 4 MiB. Every attempt gets the stored value, also
// after Resume, and a cancellation ends no retries.
//
// The action is open until it fails, is kept or is undone. If the workflow function succeeds, it keeps the actions that it has reached. If
// it returns an error while actions are open, it is never called again. The engine cancels the children of StartChild, and then undoes the
// open actions, newest first. See docs/flow-reference.md#open-actions.
//
// Returns a *StepError after mongostore.Permanent, or ErrCancelled if the action has not begun.
func (act *Action[In, Out]) Do(c *Context, name string, in In) (Out, error) {
	c.beginCall()
	defer c.endCall()
	a := c.activation
	c.blockIfInvalid("Action.Do", validateName("name", name))
	if act == nil || a.actionsByName[act.name] == nil {
		c.blockIfInvalid("Action.Do", invalid("action", "must be registered in the engine that executes the run"))
	}
	record := a.history.Get(runformat.ActionKind.Call(name))
	s := a.newActionStep(name, act.name)
	if record == nil {
		s.encodeInput = func() (payload, error) { return encodeInput[In](a.Engine, c.RunID(), in) }
	}
	for _, kind := range []runformat.CallKind{runformat.ActionKind, runformat.KeepKind, runformat.UndoKind} {
		c.markCallReached(kind.Call(name), a.history.Get(kind.Call(name)))
	}
	cp, err := c.replayOrExecuteStep(s)
	if err == nil {
		c.passedActions = append(c.passedActions, name)
	}
	return decodeCallResult[Out](c, cp, err)
}

// newActionStep returns the step that calls the action's do function. If the action's record (the checkpoint with its input) is already
// stored, the step uses the registered name in that record instead of action, because a deploy may have changed the call since.
func (a *activation) newActionStep(name, action string) *step {
	recordName := runformat.ActionKind.Call(name)
	record := a.history.Get(recordName)
	if record != nil {
		action = record.Action
	}
	s := &step{name: name, checkpointName: runformat.StepCall(name, a.initial.Resumes[name]), role: runformat.ActionRole, action: action}
	if def := a.actionsByName[action]; def != nil { // only an action that has an outcome can be missing; see checkRegistrations
		s.StepOptions = def.opts
		s.fn = func(ctx context.Context) (payload, error) {
			return def.do(ctx, a.initial.ID, a.history.Get(recordName).Data)
		}
	}
	s.IgnoreCancel = record != nil
	return s
}

func (s *step) needsRecord() bool { return s.encodeInput != nil }

// recordAction stores the action's name and input before its first attempt.
func (c *Context) recordAction(s *step) {
	input, err := s.encodeInput()
	c.blockIfInvalid("Action.Do", err)
	c.storeForNextLeaseHolder(&checkpoint{Name: runformat.ActionKind.Call(s.name), Kind: runlog.KindAction, Action: s.action, Data: input})
	s.encodeInput, s.IgnoreCancel = nil, true
}

// storeForNextLeaseHolder inserts cp, and then checks that this process still holds the lease. A process that takes over the run does the
// reverse: it takes the lease, and then reads the checkpoints. So either the new holder finds cp, or this process notices the new holder
// and stops. Otherwise a stalled process could charge a customer after the run has failed, and nothing would refund the charge.
func (c *Context) storeForNextLeaseHolder(cp *checkpoint) {
	a, before := c.activation, c.cancelGuard
	c.storeCheckpoint(c.stampCheckpoint(cp, a.now()))
	c.cancelGuard.storedValueWithoutEffect(before)
	c.stopIf(a.view.refreshUnlessReadSince(time.Now()))
	if isClosed(a.branches.windingDown) { // the lease may be lost, or another process may have won the insert
		c.yield()
	}
}

// blockIfRoleChanged blocks the run if a deploy has turned a step that has begun into an action, or the reverse. The workflow function
// undoes steps, and the engine undoes actions, so after such a change a charge could be refunded twice or not at all.
func (c *Context) blockIfRoleChanged(s *step) {
	const remedy = "restore the call, and keep the change from such runs with Version"
	a := c.activation
	if s.role != runformat.ActionRole && a.history.HasActions() && a.history.Get(runformat.ActionKind.Call(s.name)) != nil {
		c.stopIf(bugf("%q has begun as an action, but is now a step; %s", s.name, remedy))
	}
	if !s.needsRecord() {
		return
	}
	if role, hasBegun := a.storedRole(runformat.StepCall(s.name, 0)); hasBegun && role != runformat.ActionRole {
		c.stopIf(bugf("%q has begun as a step, but is now an action; %s", s.name, remedy))
	}
}
