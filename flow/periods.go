package flow

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Period is an ended part of a run's life, whose input and checkpoints the run has kept. See Options.KeepPeriods.
type Period struct {
	// Number counts the run's periods from 1. A number that Description.EndedPeriods skips belongs to a period that was not kept.
	Number int
	// StartedAt and EndedAt are by Config.Clock. StartedAt may be rounded down to a whole second.
	StartedAt, EndedAt time.Time
	// EndedBy is "ContinueAsNew", "Rerun", "Rewind" or "Redo". Status is DONE, FAILED or CANCELLED if the run had finished by then, and
	// else empty.
	EndedBy, Status string
	// Workflow is the name of the period's workflow, which Workflow.ContinueAsNew may have changed since.
	Workflow string
}

// DescribePeriod is like Describe, for the period with the given number. For an ended period, it sets only Summary, StartedAt, Period,
// EndedPeriods, Checkpoints, MissingCheckpoints, Actions and the input. Summary and EndedPeriods still describe the run as it is now.
//
// Returns ErrNotFound if the run does not exist or has not kept that period, ErrDamaged if it cannot be read, and ErrInvalid if id is
// invalid.
func (e *Engine) DescribePeriod(ctx context.Context, id string, number int) (*Description, error) {
	if err := validateName("id", id); err != nil {
		return nil, err
	}
	ctx = mongox.WithoutSession(ctx)
	r, stored, err := e.inspect(ctx, id)
	if err != nil {
		return nil, err
	}
	if number == r.PeriodNumber() {
		return e.describeCurrent(ctx, r, stored)
	}
	i := slices.IndexFunc(r.EndedPeriods, func(p runformat.EndedPeriod) bool { return p.Number == number })
	if i < 0 {
		return nil, fmt.Errorf("%w: run %q has not kept a period %d", mongostore.ErrNotFound, id, number)
	}
	period := r.EndedPeriods[i]
	checkpoints, input, err := e.checkpoints.ReadPeriod(ctx, generationID{Generation: period.Generation, Run: id})
	if err != nil {
		return nil, err
	}
	d := newDescription(r, stored)
	state := runformat.GenerationState{Generation: period.Generation}
	for _, cp := range checkpoints {
		if call := runformat.ParseCall(cp.Name); call.Kind == runformat.StepKind && call.Resumes > state.Resumes[call.Name] {
			state.Resumes = withKey(state.Resumes, call.Name, call.Resumes)
		}
	}
	d.Period = number
	d.MissingCheckpoints = max(period.Checkpoints-len(checkpoints), 0)
	d.input = &describedInput{e, input}
	d.describeCheckpoints(e, checkpoints, period.Status, &state, period.LacksKeys)
	return d, nil
}

type describedInput struct {
	engine *Engine
	payload
}

// DecodeInput decodes the input of the described period into v.
// Returns ErrNotFound if the input is not stored, as in an older period or one with MissingCheckpoints.
// Returns ErrDamaged if the input does not decode.
func (d *Description) DecodeInput(v any) error {
	if d.input == nil || d.input.JSON == "" && d.input.Binary == nil {
		return fmt.Errorf("%w: run %q has not kept the input of period %d", mongostore.ErrNotFound, d.Summary.ID, d.Period)
	}
	return d.input.engine.decodeStored(d.Summary.ID, "input", d.input.payload, v)
}

const (
	maxKeptPeriods = 100
	maxOrphans     = 2 * maxKeptPeriods // caps run.Orphans; if deletions keep failing, the hourly cleanup deletes the older generations
)

// endPeriod adds the current period to r.EndedPeriods. next is the generation that will follow it. Only the latest periods stay in that
// list: at most maxKeptPeriods, of which ContinueAsNew has ended at most maxContinued. The generations of the others go to r.Orphans, so
// that their checkpoints are deleted.
//
// A rerun, rewind or redo passes maxKeptPeriods, because its caller, such as the mongostore command, may lack the workers' KeepPeriods.
func (r *run) endPeriod(endedBy string, next bson.ObjectID, checkpoints, maxContinued int, now time.Time) {
	period := runformat.EndedPeriod{
		Number: r.PeriodNumber(), Generation: r.Generation, Next: next, StartedAt: r.periodStartedAt().UTC(), EndedAt: now,
		EndedBy: endedBy, Checkpoints: checkpoints, LacksKeys: r.LacksKeys(), Workflow: r.workflowIndex(),
	}
	if runformat.IsFinished(r.Status) {
		period.Status = r.Status
	}
	keepsNone := r.holdsSchedule() // its periods are only sleeps
	var kept []runformat.EndedPeriod
	for _, p := range slices.Backward(append(slices.Clip(r.EndedPeriods), period)) {
		isContinued := p.EndedBy == runformat.EndedByContinue
		if isContinued {
			maxContinued--
		}
		if keepsNone || len(kept) == maxKeptPeriods || isContinued && maxContinued < 0 {
			r.Orphans = append(slices.Clip(r.Orphans), p.Generation)
		} else {
			kept = append(kept, p)
		}
	}
	slices.Reverse(kept)
	r.EndedPeriods = kept
	r.Orphans = r.Orphans[max(len(r.Orphans)-maxOrphans, 0):]
}

// inputKeeper stores the input of a period just before the commit that ends the period, so that a crash cannot lose the input. Use one
// inputKeeper for all tries of that commit, so that it writes the input only once. If each try repeated that large write, a run that gets
// frequent signals could change during every try, and the commit would never succeed.
type inputKeeper struct{ storedFor bson.ObjectID }

// keep stores before.Input and any carried checkpoint if the change to the run ends a period and keeps that period. The arguments before
// and after are the run without and with that change.
func (k *inputKeeper) keep(ctx context.Context, q *queue, before, after *run) error {
	i := len(after.EndedPeriods) - 1
	if i < 0 || after.EndedPeriods[i].Generation != before.Generation || k.storedFor == before.Generation {
		return nil
	}
	err := q.checkpoints.KeepCarried(mongox.WithoutSession(ctx), before.ID, &before.GenerationState)
	if err != nil {
		return err
	}
	err = q.checkpoints.KeepInput(ctx, before.generationID(), unpackPayload(before.Input), after.EndedPeriods[i].Checkpoints > 0)
	if err == nil {
		k.storedFor = before.Generation
	}
	return err
}

func (r *run) periodStartedAt() time.Time {
	if n := len(r.EndedPeriods); n > 0 && r.EndedPeriods[n-1].Next == r.Generation {
		return r.EndedPeriods[n-1].EndedAt
	}
	if r.StartedAt.After(r.Generation.Timestamp()) {
		return cmp.Or(r.CurrentRewind().At, r.StartedAt)
	}
	return cmp.Or(r.CurrentRewind().At, r.Generation.Timestamp())
}

// deleteOrphans deletes the checkpoints of the generations in the run's Orphans. The activation's next commit then clears that list. The
// process that ended a generation may not have deleted them: it may have crashed, or called Start in a transaction that could still abort.
func (a *activation) deleteOrphans() {
	err := a.orphanCleaner.DeleteOrphans(a.ctx, a.initial.ID, &a.initial.State)
	a.hasDeletedOrphans = err == nil
	if err != nil {
		a.log.Warn("flow: failed to delete the checkpoints of an ended period; will retry", "run", a.initial.ID, "error", err)
	}
}

func (a *activation) applyPeriods(r *run) {
	if a.hasDeletedOrphans {
		r.Orphans = nil
	}
}
