package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/shellword"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

var rewindCmd = subcommand{
	name:          "rewind",
	argsSynopsis:  "RUN CHECKPOINT",
	minArgs:       2,
	maxArgs:       2,
	defineFlags:   rewindCommand,
	changesData:   true,
	impliesFlow:   true,
	summary:       "make a paused run repeat a checkpoint and all later ones",
	extraArgsHint: "quote the checkpoint's name, such as 'step tax'",
	help:          "  Nothing is undone. Quote a name from show, such as 'step tax'.\n",
}

func rewindCommand(flags *flag.FlagSet) commandFunc {
	except := addRepeatableFlag(flags, "except", "keep the checkpoint or the pending wait with this `NAME`")
	return func(ctx context.Context, a *app, args []string) error {
		return a.repairRun(ctx, runquery.Repair{Run: args[0], Call: args[1], Except: *except}, "be rewound to "+shellQuoteID(args[1]))
	}
}

var resolveCmd = subcommand{
	name:          "resolve",
	argsSynopsis:  "RUN CALL [JSON]",
	minArgs:       2,
	maxArgs:       3,
	defineFlags:   resolveCommand,
	changesData:   true,
	impliesFlow:   true,
	summary:       "store the outcome of a paused run's pending step or undo",
	extraArgsHint: "quote the call's name, such as 'step tax', and the JSON",
	help: `  JSON is the result, or null if the step has none. A negative number needs --:
    mongostore resolve -yes sub/7 'step tax' -- -190
` + stdinJSONHelp,
}

func resolveCommand(flags *flag.FlagSet) commandFunc {
	failure := flags.String("error", "", "make the step fail with `TEXT`") // rejectBlankFlags rejects an empty value
	code := flags.String("code", "", "make the step fail with the flow.Code `CODE`")
	addVerbatimFlag(flags)
	return func(ctx context.Context, a *app, args []string) (err error) {
		if err := a.checkNewName("-code", *code); err != nil {
			return err
		}
		repair := runquery.Repair{Run: args[0], Call: args[1], Resolves: true}
		outcome := "succeeded"
		repair.Failure = runquery.NewFailure(*failure, flow.Code(*code))
		if repair.Failure != nil {
			outcome = "failed"
		}
		if *code != "" {
			outcome += " with the code " + shellQuoteID(*code)
		}
		if len(args) > 2 {
			if repair.Result, err = a.parseOptionalJSON(ctx, args[2:]); err != nil {
				return err
			}
		}
		if repair.LacksOutcome() {
			return usageErrorf("pass the step's result as JSON, or -error or -code; if the step returns nothing, pass null")
		}
		return a.repairRun(ctx, repair, "record that "+shellQuoteID(repair.Call)+" has "+outcome)
	}
}

// repairRun previews and performs a rewind or a resolve. The checks are all in package flow, so that the command and the monitor refuse the
// same repairs.
func (a *app) repairRun(ctx context.Context, repair runquery.Repair, effect string) error {
	var preview runquery.Preview
	var ifRepeat error
	return a.changeRuns(ctx, []string{repair.Run}, runChange{
		describeEffect: func() string { return effect }, preview: &preview,
		successHint: "It stays paused. To continue it, use " + a.suggest("resume", repair.Run) + ".\n",
		check: func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) (err error) {
			preview, err = runquery.ControlOf(x.engine).Preview(ctx, repair)
			a.printPreview(preview, err != nil)
			switch s := run.Summary; {
			case err == nil && preview.IsRepeat:
				// The repair was applied before. Call Repair anyway, because the first call may have been interrupted before its cleanup.
				effect = "need no change"
				ifRepeat = needsNoChange(a.nameItem(s.ID)+" has already had this repair", "")
			case s.PausedAt.IsZero() && s.Status == runformat.Failed && s.ParentID == "":
				return skipIfRefused(err, "to give the failed run another try, use "+a.suggest("redo", s.ID)+"; to rewind it, use "+
					a.suggest("pause", s.ID))
			case s.PausedAt.IsZero() && (s.ParentID == "" || s.FinishedAt.IsZero()):
				// The run is not paused, so suggest that. A finished child is excluded, because it cannot be repaired even if it is paused.
				return skipIfRefused(err, "use "+a.suggest("pause", s.ID))
			}
			return skipIfRefused(err, a.hintAfterRefusedRepair(run.Summary, preview))
		},
		perform: func(ctx context.Context, e *flow.Engine, _ string) error {
			err := skipIfRefused(runquery.ControlOf(e).Repair(ctx, repair, preview.Token), "")
			if _, isRefused := err.(*skipError); err != nil && !isRefused {
				a.logf("the repair may have been applied; repeat it before you resume the run")
			}
			return cmp.Or(err, ifRepeat)
		},
	})
}

// hintAfterRefusedRepair returns the alternatives to a repair that was refused although the run is paused.
func (a *app) hintAfterRefusedRepair(run mongostore.Summary, preview runquery.Preview) string {
	var hints []string
	if len(preview.Sections) > 0 {
		hints = append(hints, "to keep a checkpoint, add -except NAME")
	}
	if run.Status == runformat.Failed && run.ParentID == "" {
		hints = append(hints, "to give the failed run another try, use "+a.suggest("redo", run.ID))
	}
	return strings.Join(hints, "; ")
}

// skipIfRefused returns a skipError if err means that package flow has rejected a change to a run. It keeps the error's text, which says
// what to do instead. It returns other errors unchanged.
func skipIfRefused(err error, hint string) error {
	if errors.Is(err, mongostore.ErrConflict) || errors.Is(err, flow.ErrTooManySignals) || errors.Is(err, mongostore.ErrTooLarge) {
		return cannotChange(strings.TrimPrefix(err.Error(), "flow: "), hint)
	}
	return err
}

func (a *app) printPreview(preview runquery.Preview, isRefused bool) {
	if !a.jsonOutput {
		for _, section := range preview.Sections {
			a.printf("%s:\n", section.Title)
			for _, call := range section.Calls {
				a.printf("  %s\n", strings.TrimSpace(shellword.Quote(call.Name)+"  "+escapeLine(strings.Join(call.Marks, ", "))))
			}
		}
	} else if isRefused && len(preview.Sections) > 0 { // without a refusal, applyChange prints the JSON
		_ = a.printJSON(changeResult{Action: a.line.cmd.name, Preview: &preview})
	}
	for _, note := range preview.Notes {
		a.logf("%s", note)
	}
}
