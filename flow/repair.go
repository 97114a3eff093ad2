package flow

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"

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

// maxRepairTries lets a repair outlast other commits, such as signals, which a pause does not stop.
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
	stored, err := p.checkpoints.Read(ctx, r.generationID())
	p.run, p.stored, p.history = r, stored, runlog.NewHistory(r.generationID(), stored)
	return err
}

var errRunChanged = errors.New("the run has changed since the repair was planned")

// commit stores r, a changed copy of p.run, if the run is unchanged, paused and not leased.
func (p *repair) commit(ctx context.Context, r *run, ch mongostore.Changes) error {
	err := p.leases.CommitWhilePaused(ctx, r, &ch)
	if p.nudgeLimitsIfChanged(&r.Header, p.run.Tickets, r.Tickets, err); errors.Is(err, mongostore.ErrConflict) {
		return errRunChanged
	}
	return err
}

// currentCall returns the call to which a checkpoint belongs: a step under its name after all resumes, or the start of a child.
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
