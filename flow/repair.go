package flow

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"reflect"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// repair is one try of Rewind or ResolveStep. A preview is a repair that is planned but not applied, so both have the same checks.
type repair struct {
	*Engine
	args    runquery.Repair
	run     *run
	stored  []*checkpoint // oldest first
	history *runlog.History
	preview runquery.Preview
	apply   func(context.Context) error
}

func refuse(format string, args ...any) error { return runquery.Refusal(fmt.Sprintf(format, args...)) }

func (e engineControl) Preview(ctx context.Context, args runquery.Repair) (runquery.Preview, error) {
	p := &repair{Engine: e.Engine, args: args}
	err := p.plan(ctx)
	return p.preview, err
}

// maxRepairTries limits how often a repair is tried if other commits conflict with it. Even a paused run changes, as when it gets a signal.
const maxRepairTries = 10

func (e engineControl) Repair(ctx context.Context, args runquery.Repair, token string) error {
	ctx, err := rejectOpenTransaction(ctx)
	if err != nil {
		return err
	}
	for range maxRepairTries {
		p := &repair{Engine: e.Engine, args: args}
		if err := p.plan(ctx); err != nil {
			return err
		}
		if token != "" && token != p.preview.Token && !p.preview.IsRepeat {
			return refuse("run %q or an exception has changed since the preview; preview the repair again", args.Run)
		}
		if err := p.apply(ctx); !errors.Is(err, errRunChanged) {
			return err
		}
	}
	return refuse("run %q keeps changing; stop the senders of its signals, and try again", args.Run)
}

// plan checks the repair, and sets p.preview and p.apply. It writes nothing.
func (p *repair) plan(ctx context.Context) error {
	if err := validateName("id", p.args.Run); err != nil {
		return err
	}
	err := p.load(ctx)
	if err != nil {
		return err
	}
	if p.args.Resolves {
		err = p.planResolve()
	} else {
		err = (&rewind{repair: p}).plan(ctx)
	}
	p.preview.Token = fmt.Sprintf("%x", sha256.Sum256(fmt.Append(nil, p.run.Generation, p.preview.Sections, p.preview.Notes)))
	return err
}

// load reads the run, checks that it is paused and not leased, and then reads its checkpoints. If the check came last, an engine could add
// a checkpoint after the read and release the run, and the repair would miss that checkpoint.
//
// Even a resolve is refused under a lease. An engine that is retrying a step does not read the checkpoints again, and would miss it.
func (p *repair) load(ctx context.Context) error {
	r := new(run)
	if err := p.runs.Load(ctx, p.args.Run, r); err != nil {
		return err
	}
	switch isPaused, isLeased, err := p.leases.CheckPause(ctx, r.ID); {
	case err != nil:
		return err
	case runformat.IsSchedule(r.ID, r.DefinitionID), r.holdsSchedule() && !p.args.Resolves:
		return invalid("id", "must not belong to a schedule; repair the runs that it has started, or restart it")
	case runformat.IsFinished(r.Status) && r.ParentID != "":
		return refuse("run %q is a finished child; rewind its parent %q to %q instead", r.ID, r.ParentID, runformat.ChildStartKind.Call(r.ID))
	case !isPaused:
		return refuse("run %q is not paused; pause it first", r.ID)
	case isLeased:
		return refuse("an engine may still be executing run %q; wait until its lease has ended, and interrupt the run if a step hangs", r.ID)
	}
	stored, err := p.checkpoints.Read(ctx, r.ID, &r.GenerationState)
	p.run = r
	p.stored = stored
	p.history = runlog.NewHistory(r.generationID(), stored)
	return err
}

var errRunChanged = errors.New("the run has changed since the repair was planned")

// commit stores r, a changed copy of p.run, if the run is unchanged, paused and not leased.
func (p *repair) commit(ctx context.Context, r *run, ch mongostore.Changes) error {
	err := p.leases.CommitWhilePaused(ctx, r, &ch)
	p.nudgeLimitsIfChanged(&r.Header, p.run.Tickets, r.Tickets, err)
	if errors.Is(err, mongostore.ErrConflict) {
		return errRunChanged
	}
	return err
}

// currentCall maps a checkpoint's name to the current name of its call. For a step or an action, that is the name of the step after its
// latest Resume. For a child's result, it is the name of the child's start. Any other name is returned unchanged.
func (r *run) currentCall(name string) string {
	switch call := runformat.ParseCall(name); call.Kind {
	case runformat.StepKind, runformat.ActionKind:
		return runformat.StepCall(call.Name, r.Resumes[call.Name])
	case runformat.ChildKind:
		return runformat.ChildStartKind.Call(call.Name)
	}
	return name
}

func (p *repair) noteIf(applies bool, note string) {
	if applies {
		p.preview.Notes = append(p.preview.Notes, note)
	}
}

// ResolveStep stores the outcome of a pending step, which is then not attempted again. call is a Pending.Name, such as "step refund" or
// "undo charge". The step returns result, or a *StepError with the text and the Code of failure. At least one of the two must be nil. A nil
// result is the zero value, and a result of the wrong type blocks the run.
//
// For an action, a failure declares that no attempt has had an effect, so the action is not undone. An undo cannot be resolved with a
// failure.
//
// The run must be paused as for Rewind, and stays paused. A dead-lettered run also needs Engine.Resume. After a database error, repeat the
// call, which is idempotent. See docs/flow/redo-and-rewind.md#resolving-a-step.
//
// Returns ErrNotFound if the run does not exist, and ErrFinished if it has finished. Returns ErrConflict if the run is not paused, is
// leased or is a finished child, or if the step has another outcome. Returns ErrInvalid if an argument is invalid or ctx has an open
// transaction, with ErrTooLarge if result exceeds 15 MiB.
func (e *Engine) ResolveStep(ctx context.Context, id, call string, result any, failure error) error {
	return engineControl{e}.Repair(ctx, runquery.Repair{Run: id, Call: call, Resolves: true, Result: result, Failure: failure}, "")
}

func (p *repair) planResolve() error {
	r := p.run
	name := p.run.currentCall(p.args.Call)
	state, isPending := p.pendingStep(name)
	cp := &checkpoint{Name: name, Attempts: max(state.Attempts, 1), Role: state.Role, Origin: state.Origin, Resolved: true}
	cp.At = p.now()
	cp.Seq = p.history.LastSeq + 1
	cp.Duration = max(cp.At.Sub(cmp.Or(state.Since, cp.At)), 0)
	if err := p.setOutcome(cp); err != nil {
		return err
	}
	p.apply = func(ctx context.Context) error { return p.wakeAndInsert(ctx, cp) }
	switch stored := p.history.Get(name); {
	case runformat.IsFinished(r.Status):
		return fmt.Errorf("%w; first rewind it to the step, or to an earlier checkpoint", r.finishedError())
	case stored != nil:
		p.preview.IsRepeat = true
		return p.checkSameOutcome(stored, cp)
	case !isPending:
		return invalid("call", `must name a step or an undo that has begun and has no outcome, as "step NAME" or "undo NAME"`)
	}
	p.noteIf(true, "The step is not attempted again. Check first whether its attempts have had an effect.")
	p.noteIf(state.MustResolve, "The step has succeeded before. Supply an error only if its effect does not stand, as after a refund by hand.")
	p.noteIf(state.Role == runformat.UndoRole, "The action then counts as undone, so undo it by hand first.")
	p.noteIf(state.Role == runformat.ActionRole, "The action's undo gets its result. An error means no effect, so nothing is undone.")
	p.noteIf(state.Role != runformat.UndoRole, runquery.UncheckedJSONWarning+" With null, the step returns its zero value.")
	return nil
}

// pendingStep returns the state of the named call, and whether ResolveStep may resolve it. An action qualifies only once its input is
// stored, because its undo needs that input. An action or an undo that crashes every process never gets an entry in Calls, so pendingStep
// recognizes it by the stored input, or by the run's stored decision to undo.
func (p *repair) pendingStep(name string) (state callState, ok bool) {
	state, ok = p.run.Calls[name]
	for _, action := range p.history.Actions(p.run.Status, &p.run.GenerationState) {
		step := runformat.StepCall(action.Step, p.run.Resumes[action.Step])
		if name == step {
			state.Role = runformat.ActionRole
			return state, true
		}
		if name == runformat.UndoKind.Call(action.Step) && action.State == runformat.ActionUndoing && p.history.Get(step) != nil {
			state.Role = runformat.UndoRole
			return state, true
		}
	}
	return state, ok && isStepName(name) && !state.Cancelled && state.Role != runformat.ActionRole
}

func (p *repair) setOutcome(cp *checkpoint) (err error) {
	result := p.args.Result
	failure := p.args.Failure
	switch {
	case failure == nil && result == nil:
		cp.Kind = runlog.KindResult
		cp.Data = payload{JSON: "null"}
	case failure == nil:
		cp.Kind = runlog.KindResult
		cp.Data, err = p.encodeUntyped("result", result, maxStepResultBytes)
	case result != nil:
		return invalid("failure", "must not be given together with a result")
	case cp.Role == runformat.UndoRole:
		return invalid("failure", "must not be given for an undo; undo the action by hand, or terminate the run")
	default:
		var code Code
		code, err = findCode(failure)
		cp.Kind = runlog.KindError
		cp.Message = encodeFailure(code, failure.Error())
	}
	return err
}

// wakeAndInsert wakes the run before it inserts cp. In the other order, a crash would leave the run waiting for a retry or a slot.
func (p *repair) wakeAndInsert(ctx context.Context, cp *checkpoint) error {
	if !p.preview.IsRepeat {
		r := *p.run
		ch := mongostore.Changes{}
		if r.Failing.Call == cp.Name { // otherwise the command and the monitor would still report that the step will be retried
			r.Failing = runformat.Failing{}
		}
		_ = r.applyExternalChange(func() error { r.forceWake(&ch); return nil })
		if err := p.commit(ctx, &r, ch); err != nil {
			return err
		}
	}
	stored, err := p.checkpoints.Insert(ctx, p.history.ID, cp) // if cp is already stored, this waits until it is durable
	if err != nil {
		return err
	}
	return p.checkSameOutcome(stored, cp)
}

func (p *repair) checkSameOutcome(stored, cp *checkpoint) error {
	isSame := reflect.DeepEqual(stored.Data, cp.Data)
	if !isSame && cp.Data.Binary != nil { // compare the decoded values, because a Codec that encrypts returns different bytes each time
		a := reflect.New(reflect.TypeOf(p.args.Result)).Interface()
		b := reflect.New(reflect.TypeOf(p.args.Result)).Interface()
		isSame = p.decode(stored.Data, a) == nil && p.decode(cp.Data, b) == nil && reflect.DeepEqual(a, b)
	}
	if !isSame || !stored.Resolved || stored.Kind != cp.Kind || stored.Message != cp.Message {
		return refuse("%q already has an outcome; to replace it, rewind run %q to it first", cp.Name, p.run.ID)
	}
	return nil
}
