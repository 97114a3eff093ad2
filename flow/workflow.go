package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Workflow is a registered function with input In and result Out. It is safe for concurrent use.
type Workflow[In, Out any] struct {
	engine *Engine
	name   string
}

// workflowFunc decodes a run's input, calls the user's function and encodes its result. It is nil in a process that only starts runs.
type workflowFunc func(c *Context, input payload) (payload, error)

// Register adds a workflow to e under a name, which each run stores. Call it before Engine.Run. fn must follow the package's rules of
// determinism. A run ends DONE with fn's result, or FAILED with fn's error, or CANCELLED if that error matches ErrCancelled. fn may also
// return ContinueAsNew. A result that cannot be encoded in 4 MiB and decoded again blocks the run until a deploy fixes it.
//
// fn may be nil in a process that only starts runs. If an engine lacks a run's workflow, the run is retried at intervals of up to 10 s
// until another engine takes it.
//
// Register panics if name is invalid or taken, or if Run or Drain is in progress.
func Register[In, Out any](e *Engine, name string, fn func(*Context, In) (Out, error)) *Workflow[In, Out] {
	var def workflowFunc
	if fn != nil {
		def = func(c *Context, input payload) (payload, error) {
			out, err := fn(c, decodeInput[In](c, input))
			if next := asContinueAsNew(err); next != nil {
				return encodeNextInput[In, Out](c, next), next
			}
			if err != nil {
				return payload{}, err
			}
			result, err := encodeAs[Out](e, "result", out, maxInputOrResultBytes)
			if err != nil { // block the run; failing it would make it or its parent refund an order that has succeeded
				c.stopIf(unusableRunResultBug(name, err))
			}
			return result, nil
		}
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.addWorkflowLocked("Register", name, def)
	return &Workflow[In, Out]{e, name}
}

// addWorkflowLocked registers def under a name, or panics. caller is the exported function that the panic names. e.mu must be held.
func (e *Engine) addWorkflowLocked(caller, name string, def workflowFunc) {
	_, isTaken := e.workflowsByName[name]
	e.checkNewNameLocked(caller, name, isTaken)
	e.workflowsByName = withKey(e.workflowsByName, name, def)
}

// checkNewNameLocked panics if a workflow or an action cannot be registered under the name now.
func (e *Engine) checkNewNameLocked(caller, name string, isTaken bool) {
	switch err := validateName("name", name); {
	case err != nil:
		panic(fmt.Sprintf("flow: %s: %v", caller, err))
	case isTaken:
		panic(fmt.Sprintf("flow: %s: the name %q is taken", caller, name))
	case e.isRunningOrDraining:
		panic(fmt.Sprintf("flow: %s: cannot add %q while the engine runs", caller, name))
	}
}

// ContinueAsNew returns an error that makes a run continue with a new input and without checkpoints. The workflow function must return
// that error without joining another error to it. Use it before a run has about 10,000 checkpoints, because each replay goes through them
// all. The run keeps its ID, labels, state, replies, unread signals, stream and deadline. It also keeps a cancellation that no call has
// returned yet. If a call has returned ErrCancelled, the run ends CANCELLED instead. Its unfinished attached children are cancelled.
// An open action blocks the run, so call Keep first. To continue in another workflow, use Workflow.ContinueAsNew.
//
// A run that is not a child keeps its original input beside the new one, so both count toward the 16 MiB of its document.
func ContinueAsNew(in any) error { return &continueAsNewError{in: in} }

type continueAsNewError struct {
	in     any
	target *moveTarget // nil if the run keeps its workflow
}

func (*continueAsNewError) Error() string { return "flow: continue as new" }

// asContinueAsNew returns the ContinueAsNew error in err, or nil if err holds any other error, such as a sibling branch's.
func asContinueAsNew(err error) (first *continueAsNewError) {
	for _, cause := range rootCauses(err) {
		next, ok := cause.(*continueAsNewError)
		if !ok {
			return nil
		}
		first = cmp.Or(first, next)
	}
	return first
}

// Handle returns the handle of the workflow's run with the given ID. It does not check that the run exists.
func (w *Workflow[In, Out]) Handle(id string) *Handle[Out] {
	return &Handle[Out]{engine: w.engine, workflow: w.name, id: id}
}

// handleOf returns the handle of a run that a start has just written or read.
func (w *Workflow[In, Out]) handleOf(r *run) *Handle[Out] {
	return &Handle[Out]{engine: w.engine, workflow: w.name, id: r.ID, startedAt: r.StartedAt, minVersion: r.Version}
}

// StartOptions configures a new run.
type StartOptions struct {
	// Labels let Engine.List find the run. They have the limits of mongostore.Labeled.
	Labels map[string]string
	// Ticket makes the run wait for a slot of a limit before its function is called. The run holds the slot until it finishes,
	// also while it is suspended and across ContinueAsNew.
	Ticket Ticket
	// At delays the run until this time, by Config.Clock. It must be before the year 10000. A delayed run is WAITING. It stores
	// signals, but takes its Ticket only at this time. Engine.Cancel finishes it without calling its function.
	At time.Time
	// Timeout cancels the run, as Engine.Cancel does, this long after it may begin: after its start, At or the admission of its
	// Ticket, whichever is last. Time that the run then waits for a worker counts. The deadline applies once, so the function
	// has unlimited time to compensate. Zero means no limit, and a negative value is invalid.
	Timeout time.Duration
	// Rerun makes Start replace a finished run with the same ID, so the ID has at most one unfinished run. The new run has the
	// new input and options, no checkpoints and new idempotency keys. It keeps the signal keys, and continues the stream.
	// The finished run becomes an ended Period. A child cannot be rerun.
	Rerun bool
}

// validateStartOptions checks o. field is the prefix of the field name in an error, such as "StartOptions".
func (e *Engine) validateStartOptions(field string, o StartOptions) error {
	begin := e.now()
	if o.At.After(begin) {
		begin = o.At
	}
	switch {
	case o.At.After(e.now()) && !document.FitsTime(roundUpForTimer(o.At)):
		return invalid(field+".At", "must be before the year 10000")
	case o.Timeout < 0:
		return invalid(field+".Timeout", fmt.Sprintf("must not be negative, got %v", o.Timeout))
	case o.Timeout > 0 && !document.FitsTime(roundUpForTimer(begin.Add(o.Timeout))):
		return invalid(field+".Timeout", "must end before the year 10000")
	}
	return cmp.Or(e.userStore.ValidateLabels(field+".Labels", o.Labels), e.validateTicket(field+".Ticket", o.Ticket))
}

// applyOptions copies o into a run that is not stored yet.
func (r *run) applyOptions(o StartOptions) {
	r.Labels = maps.Clone(o.Labels)
	r.Ticket = runformat.Ticket(o.Ticket)
	r.Timeout = o.Timeout
	r.FirstOptions = runformat.FirstOptions{ValidIn: r.Generation, Labels: r.Labels, Timeout: r.Timeout}
	if !o.At.IsZero() {
		r.StartAt = roundUpForTimer(o.At)
	}
}

// Start stores a new run for an engine to execute. It is idempotent: if the workflow already has a run with this ID and input, Start
// returns its handle and ignores opts. That holds even for a finished run, unless StartOptions.Rerun is set. Start joins an open
// transaction in ctx. It stores the result of Config.Carry for StepInfo.Carried. opts takes at most one value.
//
// Start compares in with the decoded input with which the run began, and ignores a field that a deploy has added since. So do not put the
// current time or a random value into in. See docs/flow/runs.md#repeating-start.
//
// Start silently misses a transaction of version 1 of the MongoDB driver; see docs/servers.md#version-1-of-the-driver.
//
// Returns ErrExists if the run with this ID has another input, or was started by another workflow of the queue.
// Returns ErrInvalid if an argument is invalid, together with ErrTooLarge if in exceeds 4 MiB when encoded.
// After ErrUnknownOutcome, repeat the call. With Rerun, that starts a second run if the first has finished meanwhile.
func (w *Workflow[In, Out]) Start(ctx context.Context, id string, in In, opts ...StartOptions) (*Handle[Out], error) {
	r, o, err := w.prepareRun(ctx, id, in, opts)
	if err != nil {
		return nil, err
	}
	if o.Rerun {
		return w.startOrReplace(ctx, r, nil, "")
	}
	existing, err := w.engine.create(ctx, r)
	if err != nil {
		return nil, err
	}
	if existing != nil && existing.knowsFirstInput() {
		if starter := existing.firstWorkflow(); starter != w.name {
			return nil, otherWorkflowError(starter, &mongostore.ConflictError{ExecutionID: id, Actual: existing.Version})
		}
		first, _, _ := existing.firstArguments()
		if !isSameInput[In](w.engine, first, r.Input) {
			return nil, fmt.Errorf("%w; repeat that input, use another ID, or set StartOptions.Rerun once the run has finished: %w",
				hook.ErrOtherInput, &mongostore.ConflictError{ExecutionID: id, Actual: existing.Version})
		}
	}
	w.engine.nudgeLimitAfterStart(ctx, r)
	h := w.handleOf(cmp.Or(existing, r))
	if existing == nil {
		h.createdAt = time.Now()
	}
	return h, nil
}

// knowsFirstInput reports whether firstArguments certainly returns the input with which r was started or last rerun. An older run has
// dropped its FirstInput when it became DONE, and may have been rewound since. It then looks like a rerun that has not continued as new.
func (r *run) knowsFirstInput() bool {
	_, _, areKnown := r.firstArguments()
	mayHaveBeenDone := r.Status == runformat.Done || len(r.generations()) > 1
	beganAgain := slices.ContainsFunc(r.EndedPeriods, func(p runformat.EndedPeriod) bool {
		return (p.EndedBy == runformat.EndedByRerun || p.EndedBy == runformat.EndedByRedo) && p.Next == r.generations()[0]
	})
	return areKnown && (r.Restarts == 0 || r.FirstInput.Size() > 0 || !mayHaveBeenDone || beganAgain)
}

// prepareRun checks the arguments of Start, and returns a run that is not stored yet.
func (w *Workflow[In, Out]) prepareRun(ctx context.Context, id string, in In, opts []StartOptions) (*run, StartOptions, error) {
	o, err := atMostOne(opts)
	if err := cmp.Or(validateName("id", id), err, w.engine.validateStartOptions("StartOptions", o)); err != nil {
		return nil, o, err
	}
	input, err := encodeInput[In](w.engine, in)
	if err != nil {
		return nil, o, err
	}
	r := w.engine.newRun(w.name, id, input)
	r.applyOptions(o)
	r.Carried = w.engine.userStore.Carry(ctx, id)
	return r, o, nil
}

func (e *Engine) newRun(workflow, id string, input payload) *run {
	state := runformat.State{GenerationState: e.newGeneration(input), StartedAt: e.now().Truncate(time.Millisecond)}
	return &run{Header: mongostore.Header{ID: id, DefinitionID: workflow}, State: state}
}

// create stores r as a new run. If a run has the ID, create returns that run instead, with ErrExists if it is of another workflow.
func (q *queue) create(ctx context.Context, r *run) (existing *run, err error) {
	var ch mongostore.Changes
	r.beginOrDelay(&ch, q.clock.Now())
	r.setCleanVersion(true)
	for {
		_, conflict := q.runs.Commit(ctx, r, ch)
		if !errors.Is(conflict, mongostore.ErrExists) {
			return nil, conflict
		}
		existing = new(run)
		switch err := q.runs.Load(ctx, r.ID, existing); {
		case errors.Is(err, mongostore.ErrNotFound): // the other run was deleted meanwhile, so try again
		case err != nil:
			return nil, err
		case !existing.belongsTo(r.DefinitionID):
			return existing, otherWorkflowError(existing.DefinitionID, conflict)
		default:
			return existing, nil
		}
	}
}

func otherWorkflowError(workflow string, conflict error) error {
	return fmt.Errorf("flow: the ID belongs to a run of workflow %q: %w", workflow, conflict)
}

// beginOrDelay suspends a new run until its StartAt. If that time has come, it makes the run due, or queues it for a slot.
func (r *run) beginOrDelay(ch *mongostore.Changes, now time.Time) {
	if !r.StartAt.After(now) {
		r.endDelay(ch, now)
		return
	}
	if r.Ticket.Limit == "" {
		r.startDeadline(r.StartAt)
	}
	r.Status = runformat.Waiting
	r.Outcome = ""
	r.ActivePath = runformat.StartCall
	ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: wakeTimerPath, FireAt: r.StartAt})
}

func (r *run) endDelay(ch *mongostore.Changes, now time.Time) {
	r.StartAt = time.Time{}
	r.activateOrEnqueue(ch, now)
}

func (r *run) isDelayed() bool { return runformat.IsDelayed(r.Status, r.ActivePath) }

// resetToUnstarted ends the activation without calling the function, and makes the run wait for its start time or slot. It frees any slots
// left by a previous run with the same ID. No step can still be using those slots, because this activation holds the lease.
func (a *activation) resetToUnstarted() error {
	r := a.initial
	ch := mongostore.Changes{Acks: []mongostore.Entry{a.event}}
	before := r.Tickets
	_ = r.applyExternalChange(func() error {
		r.dropTickets(func(ticket) bool { return true })
		r.HasOldTickets = false
		r.Deadline = time.Time{}
		// If SignalWithStart was called after Cancel, its caller expects a run to handle the signal, so drop the cancellation.
		if slices.ContainsFunc(r.Signals, func(s signal) bool { return isDecodableStartSignal(s) && s.AfterCancel }) {
			r.clearCancellation()
		}
		r.beginOrDelay(&ch, a.now())
		r.finishIfCancelledBeforeStart(&ch)
		return nil
	})
	_, err := a.runs.Commit(a.ctx, r, ch)
	a.nudgeLimitsIfChanged(&r.Header, before, r.Tickets, err)
	if err == nil && runformat.IsFinished(r.Status) {
		a.announceFinishedRun(a.queue, r)
	}
	return err
}

// Handle refers to the run with an ID, and after StartOptions.Rerun to the run that has replaced it. It is safe for concurrent use.
type Handle[Out any] struct {
	engine       *Engine
	workflow, id string
	createdAt    time.Time // zero unless Start has just created the run
	startedAt    time.Time // of the run that a start has seen or written; otherwise zero
	minVersion   int64     // the version of that run; otherwise 0
}

// Result waits until the run has finished, and returns its result. It keeps waiting while the server is unavailable. See
// docs/flow/runs.md#waiting-for-results.
//
// Result never returns the result of a run that was replaced before the call, unless the start of that run has returned the handle. For a
// handle from Workflow.Handle, it therefore confirms a result of another engine with a linearizable read.
//
// Returns a *WorkflowError if the run is FAILED, ErrCancelled if it is CANCELLED, and ctx's error if ctx ends first.
// If the run was cancelled by StartOptions.Timeout, the error also matches ErrTimeout.
// If the run was RETRYING or could not be read when ctx ended, ctx's error is wrapped with the cause of that problem.
// Returns ErrNotFound if the run does not exist, and ErrDamaged if its result does not decode.
// Returns ErrInvalid if the run belongs to another workflow, or ctx has an open transaction. It also does so
// inside a step, where waiting could occupy every worker; use RunChild there.
func (h *Handle[Out]) Result(ctx context.Context) (out Out, err error) {
	r, err := h.awaitFinished(ctx)
	switch {
	case err != nil:
		return out, err
	case !r.belongsTo(h.workflow):
		return out, invalid("id", fmt.Sprintf("belongs to a run of workflow %q, not %q", r.DefinitionID, h.workflow))
	case r.Status == runformat.Failed:
		code, text := decodeFailure(r.Outcome)
		return out, &WorkflowError{RunID: r.ID, Workflow: r.DefinitionID, Message: text, code: code}
	case r.Status == runformat.Cancelled && r.TimedOut:
		return out, fmt.Errorf("%w: run %q timed out (%w)", ErrCancelled, r.ID, ErrTimeout)
	case r.Status == runformat.Cancelled:
		return out, fmt.Errorf("%w: run %q", ErrCancelled, r.ID)
	}
	if out, err = decodeAs[Out](h.engine, r.Result); err != nil {
		return out, &mongostore.DamagedError{ExecutionID: r.ID, Field: "result", Reason: err.Error()}
	}
	return out, nil
}

func (h *Handle[Out]) awaitFinished(ctx context.Context) (*run, error) {
	ctx, err := validateWaitForRun(ctx, h.id)
	if err != nil {
		return nil, err
	}
	isOver := func(r *run) bool { return !r.belongsTo(h.workflow) || runformat.IsFinished(r.Status) }
	w, unregister := h.engine.registerWaiter(h.id, func(r *run) bool { return r.Version >= h.minVersion && isOver(r) })
	defer unregister()
	ctx = mongox.MarkRetried(ctx)
	load := func() (*run, error) {
		r := new(run)
		err := h.engine.runs.Load(ctx, h.id, r)
		isKnown := !h.startedAt.IsZero() && r.StartedAt.Equal(h.startedAt) && r.Version >= h.minVersion
		// Just after an election, Load can show no run, or a finished one that has since been replaced or reopened.
		if errors.Is(err, mongostore.ErrNotFound) || err == nil && isOver(r) && !isKnown {
			r = new(run)
			err = h.engine.leases.LoadCurrent(ctx, h.id, r)
		}
		return r, err
	}
	return h.engine.await(ctx, w, h.createdAt, load, isOver)
}

func validateWaitForRun(ctx context.Context, id string) (context.Context, error) {
	if ctx.Value(stepContextKey{}) != nil {
		return nil, invalid("ctx", "belongs to a step, which must not wait for a run; use RunChild or Signal")
	}
	return validateIDAndContext(ctx, id)
}
