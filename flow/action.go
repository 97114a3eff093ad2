package flow

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// Action is a registered effect with input In and result Out, which the engine can undo. It is safe for concurrent use.
type Action[In, Out any] struct{ name string }

// registeredAction holds an action's functions. They take the stored input and result, so the engine can finish or undo the action without
// calling the workflow function.
type registeredAction struct {
	opts StepOptions
	do   func(ctx context.Context, input payload) (payload, error)
	undo func(ctx context.Context, input, result payload) error
	// checkValues returns a bugError unless the stored input and ticket (in record) and the result are usable. result is nil if the action
	// has no outcome.
	checkValues func(a *activation, record, result *checkpoint) error
}

// RegisterAction adds an action to e under a name, which each run stores. A run that ends FAILED or CANCELLED, except by Engine.Terminate,
// has undone every action that succeeded and was not made final by Keep. That holds however a deploy has changed the workflow function.
//
// Both functions execute at least once, and each has its own IdempotencyKey. do is retried until it succeeds or returns an error wrapped by
// mongostore.Permanent. Return that error only if no attempt has an effect, even one in flight, because the action is then not undone. If
// the error reports that StepOptions.Timeout has ended ctx, do is retried even after Permanent, because its outcome is unknown. undo gets
// the input and the result of do. It is retried until it succeeds, even after Permanent. A result of do that cannot be stored blocks the
// run as in Step, and the action stays open.
//
// opts takes at most one value, which applies to both functions. It may set only Timeout, Backoff and Ticket, and only those take their
// defaults from Options.Step. See docs/flow/sagas.md.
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
	def := &registeredAction{opts: o}
	def.checkValues = func(a *activation, record, result *checkpoint) error {
		return cmp.Or(a.checkStoredTicket(record), checkActionValues[In, Out](a, record, result))
	}
	def.do = func(ctx context.Context, input payload) (payload, error) {
		in, err := decodeAs[In](e, input)
		if err != nil {
			return payload{}, invalid("in", err.Error())
		}
		out, err := do(ctx, in)
		if err != nil {
			return payload{}, err
		}
		return encodeStepResult(e, out)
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
// after Resume, and a cancellation ends no retries. A replay that passes another input blocks the run; see StoredInput.
//
// The action is open until it fails, is kept or is undone. If the workflow function succeeds, it keeps the actions that it has reached. If
// it returns an error while actions are open, it is never called again. The engine cancels the attached children, and then undoes the
// open actions, newest first. See docs/flow/sagas.md#undoing.
//
// opts takes at most one value, whose Timeout, Backoff and Ticket each replace those of RegisterAction; any other option blocks the run.
// That Ticket is stored with in, and serves every later attempt and the undo, whatever a deploy passes. Timeout and Backoff are not stored,
// so they do not apply once the engine is undoing the run's actions.
//
// Returns a *StepError after mongostore.Permanent, or ErrCancelled if the action has not begun.
func (act *Action[In, Out]) Do(c *Context, name string, in In, opts ...StepOptions) (Out, error) {
	c.beginCallWhileHolding()
	defer c.endCall()
	a := c.activation
	own, err := actionOptions(opts, StepOptions{})
	c.blockIfInvalid("Action.Do", cmp.Or(validateName("name", name), err))
	if act == nil || a.actionsByName[act.name] == nil {
		c.blockIfInvalid("Action.Do", invalid("action", "must be registered in the engine that executes the run"))
	}
	record := a.history.Get(runformat.ActionKind.Call(name))
	s := a.newActionStep(name, act.name, own)
	if record == nil {
		s.encodeInput = func() (payload, error) { return encodeInput[In](a.Engine, in) }
	} else {
		c.blockIfItemMoved(record.Name, record)
		c.stopIf(changedInputBug(a, record, in))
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

// StoredInput returns the input of the call of Do with the given name, if that call has begun. Pass it to Do again, so that a run keeps
// the price that it has paid after a deploy has changed that price. StoredInput stores nothing.
func (act *Action[In, Out]) StoredInput(c *Context, name string) (In, bool) {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	c.blockIfInvalid("Action.StoredInput", validateName("name", name))
	record := c.activation.history.Get(runformat.ActionKind.Call(name))
	if record == nil {
		return *new(In), false
	}
	in, err := decodeCheckpoint[In](c.activation, record)
	c.stopIf(err)
	return in, true
}

// changedInputBug returns a bug if the function passes another input to an action than the one in its record. The function would otherwise
// go on as if it had charged the new price, or for another item. An exception of a rewind keeps its input on purpose.
func changedInputBug[In any](a *activation, record *checkpoint, in In) error {
	passed, err := a.encode("in", in, reflect.TypeFor[In](), maxInputOrResultBytes)
	if err != nil {
		return bugf("Action.Do: %v", err)
	}
	r := a.initial
	isThisCall := func(name string) bool { return r.currentCall(name) == r.currentCall(record.Name) }
	if isSameInput[In](a.Engine, record.Data, passed) || slices.ContainsFunc(r.CurrentExceptions().All, isThisCall) {
		return nil
	}
	return bugf("workflow %q passes another input to the stored call %q\n"+
		"If you changed a price or a formula, let these runs keep their input: if old, ok := action.StoredInput(c, %q); ok { in = old } "+
		"Compute later amounts, such as a refund, from that input too.\n"+
		"If the code has not changed, the input varies between replays, so compute it in a step.",
		r.DefinitionID, record.Name, runformat.ParseCall(record.Name).Name)
}

// newActionStep returns the step that calls the do function of the action that is registered under the name action. If the step's record
// (the checkpoint with its input) is already stored, the action named in that record is used instead, because a deploy may have changed the
// call since. The same holds for the record's ticket. own are the options of the call.
func (a *activation) newActionStep(name, action string, own StepOptions) *step {
	recordName := runformat.ActionKind.Call(name)
	record := a.history.Get(recordName)
	if record != nil {
		action = record.Action
		own.Ticket = cmp.Or(Ticket(record.Ticket), own.Ticket)
	}
	s := &step{name: name, checkpointName: runformat.StepCall(name, a.initial.Resumes[name]), role: runformat.ActionRole, action: action}
	s.ownTicket = own.Ticket
	if def := a.actionsByName[action]; def != nil { // nil only if the action already has an outcome; see checkRegistrations
		s.StepOptions = own.withDefaults(def.opts)
		s.fn = func(ctx context.Context) (payload, error) {
			return def.do(ctx, a.history.Get(recordName).Data)
		}
	}
	s.IgnoreCancel = record != nil
	return s
}

func (s *step) needsRecord() bool { return s.encodeInput != nil }

// recordAction stores the action's name and input, and the ticket of its call, before its first attempt.
func (c *Context) recordAction(s *step) {
	input, err := s.encodeInput()
	c.blockIfInvalid("Action.Do", err)
	record := &checkpoint{Name: runformat.ActionKind.Call(s.name), Kind: runlog.KindAction, Action: s.action, Data: input}
	record.Ticket = runformat.Ticket(s.ownTicket)
	c.storeForNextLeaseHolder(record)
	s.encodeInput = nil
	s.IgnoreCancel = true
}

// storeForNextLeaseHolder inserts cp, and then checks that this process still holds the lease. A process that takes over the run does the
// reverse: it takes the lease, and then reads the checkpoints. So either the new holder finds cp, or this process notices the new holder
// and stops. Otherwise a stalled process could charge a customer after the run has failed, and nothing would refund the charge.
func (c *Context) storeForNextLeaseHolder(cp *checkpoint) {
	a := c.activation
	before := c.cancelGuard
	c.stampCheckpoint(cp, a.now())
	if c.held != nil {
		c.storeAfterHeld(cp)
	} else {
		c.storeCheckpoint(cp)
	}
	c.cancelGuard.storedValueWithoutEffect(before)
	c.stopIf(a.view.refreshUnlessReadSince(time.Now()))
	if isClosed(a.branches.windingDown) { // the lease may be lost, or another process may have won the insert
		c.yield()
	}
}

// logIfActionIsLost reports an action whose result own has lost to the failure that another process has stored.
func (a *activation) logIfActionIsLost(own, stored *checkpoint) {
	if isSuccessfulAction(own) && stored.Kind == runlog.KindError {
		a.cfg.Logger.Error("flow: an action has succeeded despite a Permanent error; undo it by hand", "run", a.initial.ID, "step", own.Name)
	}
}

// blockIfRoleChanged blocks the run if a deploy has turned a step that has begun into an action, or the reverse. The workflow function
// undoes steps, and the engine undoes actions, so after such a change a charge could be refunded twice or not at all.
func (c *Context) blockIfRoleChanged(s *step) {
	const format = "%q has begun as %s, but is now %s\n" +
		"Give the new call another name, and keep the old one for these runs: if c.HasCall(%q) { ... }"
	a := c.activation
	if s.role != runformat.ActionRole && a.history.HasActions() && a.history.Get(runformat.ActionKind.Call(s.name)) != nil {
		c.stopIf(bugf(format, s.name, "an action", "a step", runformat.ActionKind.Call(s.name)))
	}
	if !s.needsRecord() {
		return
	}
	if role, hasBegun := a.storedRole(runformat.StepCall(s.name, 0)); hasBegun && role != runformat.ActionRole {
		c.stopIf(bugf(format, s.name, "a step", "an action", runformat.StepCall(s.name, 0)))
	}
}

// storedRole returns the role with which the named step was stored, and whether the step is known to have had an attempt.
func (a *activation) storedRole(name string) (_ runformat.StepRole, hasBegun bool) {
	if cp := a.history.Get(name); cp != nil {
		return cp.Role, cp.Attempts > 0
	}
	call := a.initial.Calls[name]
	return call.Role, hasAttempt(call)
}

// Keep marks a point of no return: the actions that the branch has completed so far are never undone. They include the actions of a
// Parallel, ForEach or Map that has returned to the branch. Inside such a call, Keep covers only its own branch or item, and not the
// caller's earlier actions. Keep itself is never cancelled, but later calls can be.
//
// Call Keep before ContinueAsNew. An open action otherwise blocks the run until a deploy adds Keep. Alternatively, Engine.Cancel or the
// run's timeout undoes the action, and the run ends CANCELLED.
//
// Keep takes effect when its checkpoint is stored. If the process crashes just before that, the actions stay open until a replay reaches
// Keep.
//
// Keep costs one write and one read.
func Keep(c *Context) {
	c.beginCall()
	defer c.endCall()
	a := c.activation
	steps := slices.DeleteFunc(c.passedActions, a.history.IsKept)
	c.passedActions = nil
	if len(steps) == 0 {
		return
	}
	// Name the checkpoint after the last step. No earlier Keep has used that name, because the steps already kept were removed above.
	names, _ := json.Marshal(steps) // strings always encode
	cp := &checkpoint{Name: runformat.KeepKind.Call(steps[len(steps)-1]), Kind: runlog.KindKeep, Data: payload{JSON: string(names)}}
	cp.KeptSteps = steps
	if a.isDryRun() {
		a.recordNewCheckpoint(cp)
		return
	}
	c.storeForNextLeaseHolder(cp)
	a.reportKeep(cp)
}

// reportKeep lets Options.Interceptor trace a Keep that is already stored. If the interceptor wrapped the insert instead, its failure could
// prevent the Keep, and the run could refund an order that has shipped.
func (a *activation) reportKeep(cp *checkpoint) {
	if a.opts.Interceptor == nil {
		return
	}
	info := a.newStepInfo(cp.Name, 1)
	info.Kept = slices.Clone(cp.KeptSteps)
	_ = runner.CallHandler(a.log, a.initial.ID+": "+cp.Name, func() error {
		return a.opts.Interceptor(a.ctx, info, func(context.Context) error { return nil })
	})
}

// This section decides which actions to undo once the workflow function has returned, and undoes them from stored data alone.

func (a *activation) actions() []runlog.Action {
	return a.history.Actions(a.initial.Status, &a.initial.GenerationState)
}

func openSteps(actions []runlog.Action) (steps []string) {
	for _, action := range actions {
		if action.State == runformat.ActionOpen {
			steps = append(steps, action.Step)
		}
	}
	return steps
}

// resolveOpenActions undoes the open actions (those that have not failed, been kept or been undone) after the workflow function has
// returned with o. If the function has succeeded, the actions that it has reached are kept. It returns the outcome with which the run ends.
// If the function has neither failed nor been cancelled, an open action that remains blocks the run instead.
func (c *Context) resolveOpenActions(o outcome) outcome {
	a := c.activation
	steps := openSteps(a.actions())
	if o.status == runformat.Done {
		a.locked(func() {
			steps = slices.DeleteFunc(steps, func(step string) bool { return a.usedNames[runformat.ActionKind.Call(step)] })
		})
		steps = slices.DeleteFunc(steps, a.isAcceptedAction)
	}
	if len(steps) == 0 {
		return o
	}
	r := a.initial
	if !a.isDryRun() {
		r = c.recentRun(time.Time{})
	}
	if o.status == "" && !r.Cancel && !slices.ContainsFunc(steps, func(step string) bool { return !a.isAcceptedAction(step) }) {
		return o // no Keep of this code can cover them
	}
	// If the function has neither failed nor been cancelled, the open actions may still be wanted. Block the run instead of undoing them,
	// because a refund cannot be taken back.
	switch continues := o.status == ""; {
	case !r.Cancel && o.status == runformat.Done:
		c.stopIf(bugf("the workflow succeeded without reaching the open actions %s; restore the calls to keep them, "+
			"or cancel the run to undo them", quoteNames(steps)))
	case !r.Cancel && continues:
		c.stopIf(bugf("ContinueAsNew would forget the open actions %s; call Keep after them, or cancel the run to undo them", quoteNames(steps)))
	case continues:
		o.cancel()
	}
	if a.isDryRun() {
		return o
	}
	c.commitDecision(steps, o)
	return c.undoActions()
}

// commitDecision stores the run's outcome and the actions to undo, before the first undo. The commit fails if the lease was lost. Without
// the stored decision, a deploy could make the function succeed after a refund, and ship the order.
func (c *Context) commitDecision(steps []string, o outcome) {
	a := c.activation
	c.flushPipeline()
	err := a.view.commitIf(func(r *run) bool {
		a.locked(func() {
			a.applyProgressLocked(r)
			r.Labels = maps.Clone(a.labels)
		})
		r.Undoing = runformat.Undoing{
			ValidIn: r.Generation, Steps: steps, Status: o.status, Error: o.message, Result: o.value, SawCancel: o.sawCancel,
		}
		r.packIfNearlyFull()
		return true
	})
	if errors.Is(err, mongostore.ErrTooLarge) {
		err = bugf("the list of actions to undo does not fit the run; undo them by hand, and terminate the run: %v", err)
	}
	c.stopIf(err)
	a.logMaskedFailures(o)
}

// undoActions undoes the actions that commitDecision has listed, newest first, and returns the outcome that was stored with the list.
func (c *Context) undoActions() outcome {
	a := c.activation
	decision := a.view.latest().Undoing
	o := outcome{returned: true, status: decision.Status, message: decision.Error, value: decision.Result, sawCancel: decision.SawCancel}
	c.stopIf(a.children.cancelAllIfParentReturned(o))
	c.stopIf(a.checkActionsAreRegistered(true)) // the replay has not needed those that are accepted as missed
	for _, name := range slices.Backward(decision.Steps) {
		record := a.history.Get(runformat.ActionKind.Call(name))
		if record == nil {
			c.stopIf(bugf("the record of the action %q is missing; restore the checkpoint, or terminate the run", name))
		}
		// An interrupted attempt may have had its effect. Finish the action first, to learn whether it needs undoing and to get its result.
		if result := c.finishStep(a.newActionStep(name, record.Action, StepOptions{})); result.Kind == runlog.KindResult {
			c.finishStep(a.newUndoStep(name, record, result))
		}
	}
	return o
}

// finishStep returns the checkpoint of a step that the engine calls outside a replay. If there is none, it executes the step.
func (c *Context) finishStep(s *step) *checkpoint {
	if cp := c.activation.history.Get(s.checkpointName); cp != nil {
		return cp
	}
	return c.retryUntilStored(s)
}

func (a *activation) newUndoStep(name string, record, result *checkpoint) *step {
	call := runformat.UndoKind.Call(name)
	s := &step{name: call, checkpointName: call, role: runformat.UndoRole, action: record.Action}
	if def := a.actionsByName[record.Action]; def != nil { // nil only if the action is already undone; see checkRegistrations
		s.StepOptions = StepOptions{Ticket: Ticket(record.Ticket)}.withDefaults(def.opts)
		s.fn = func(ctx context.Context) (payload, error) { return payload{}, def.undo(ctx, record.Data, result.Data) }
	}
	s.IgnoreCancel = true
	return s
}

// warnOfOpenActions logs the actions that Terminate has left open. It is not rate-limited, so that no such run goes unreported.
func (e *Engine) warnOfOpenActions(ctx context.Context, r *run) {
	actions, err := e.checkpoints.ReadActions(ctx, r.ID, r.Status, &r.GenerationState)
	if steps := openSteps(actions); len(steps) > 0 {
		e.cfg.Logger.Warn("flow: a terminated run has open actions; check whether they need undoing", "run", r.ID, "steps", quoteNames(steps))
	} else if err != nil {
		e.cfg.Logger.Warn("flow: failed to check a terminated run for open actions", "run", r.ID, "error", err)
	}
}
