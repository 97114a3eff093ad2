package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math"
	"strings"
	"sync/atomic"

	"github.com/execstore/mongostore/internal/runs/runquery"
)

var redoCmd = subcommand{
	name:         "redo",
	argsSynopsis: "[RUN...]",
	maxArgs:      -1,
	defineFlags:  redoCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "give failed runs another try, by ID or by time and cause",
	help: `  A run resumes if that is safe. Otherwise it begins again with new idempotency
  keys, and repeats its finished steps. The preview names those steps.
  Example: mongostore redo -since 2h -definition order -cause timeout
`,
}

// maxRedoRuns bounds the memory of a selection, which keeps the ID and the version of each run.
const maxRedoRuns = 100_000

func redoCommand(flags *flag.FlagSet) commandFunc {
	selectionFlags := addFailedRunFlags(flags)
	return func(ctx context.Context, a *app, ids []string) error {
		selection, err := selectionFlags.parse(a, len(ids) > 0)
		if err != nil {
			return err
		}
		x, err := a.openExecutions(ctx)
		if err != nil {
			return err
		}
		var preview *runquery.RedoPreview
		if len(ids) > 0 {
			preview, err = x.runQueries().PreviewRedoOf(ctx, runquery.ControlOf(x.engine), uniqueIDs(ids))
		} else {
			preview, err = x.previewRedo(ctx, selection)
		}
		if id, isUnknown := errors.AsType[runquery.UnknownRunError](err); isUnknown {
			return a.executionNotFoundError(string(id))
		}
		if errors.Is(err, runquery.ErrNoIndexOfFailures) {
			return &exitError{exitProblemFound, runquery.ErrNoIndexOfFailures.Error(), "run `" + a.queueCommand("setup") + " -yes`"}
		}
		if err != nil {
			return err
		}
		a.printRedoPreview(preview)
		return x.applyRedo(ctx, preview, selectionFlags.confirmingFlags(selection))
	}
}

func (x *executionBackend) previewRedo(ctx context.Context, s runquery.FailedSelection) (*runquery.RedoPreview, error) {
	if !x.app.jsonOutput {
		failures, err := x.runQueries().GroupFailures(ctx, s, maxGroupedFailures)
		if err != nil {
			return nil, err
		}
		x.app.printFailureGroups(failures)
	}
	limits := runquery.RedoLimits{Selected: maxRedoRuns, Examined: math.MaxInt}
	preview, err := x.runQueries().PreviewRedo(ctx, runquery.ControlOf(x.engine), s, "", limits)
	if err == nil && preview.Next != "" {
		return nil, usageErrorf("more than %d runs match; split the selection with -since and -older", maxRedoRuns)
	}
	return preview, err
}

func (x *executionBackend) applyRedo(ctx context.Context, preview *runquery.RedoPreview, confirmingFlags string) error {
	a := x.app
	var done atomic.Int64
	counts := map[runquery.RedoOutcome]int{}
	report := func(r runquery.RedoResult) {
		counts[r.Outcome]++
		switch r.Outcome {
		case runquery.RedoApplied:
			done.Add(1)
		case runquery.RedoSkipped:
			a.logf("skipped: %s", strings.TrimPrefix(r.Err.Error(), "flow: "))
		case runquery.RedoUncertain:
			a.logf("%s may or may not have been redone", a.nameItem(r.ID))
		case runquery.RedoNotAttempted:
		}
	}
	err := a.applyChange(ctx, plannedChange{
		affectedCount: int64(len(preview.Targets)), effectDescription: "be redone", doneCount: &done, redo: preview,
		confirmingFlags: confirmingFlags,
		perform: func(ctx context.Context) (int64, error) {
			err := x.runQueries().RedoAll(ctx, runquery.ControlOf(x.engine), preview.Targets, report)
			return done.Load(), err
		},
	})
	if n := counts[runquery.RedoNotAttempted]; n > 0 {
		a.logf("%s unchanged, because an error has stopped the command", pluralize(n, "run is", "runs are"))
	}
	if left := preview.Refused + counts[runquery.RedoSkipped]; err == nil && left > 0 {
		return &exitError{exitProblemFound, pluralize(left, "run was", "runs were") + " not redone", ""}
	}
	return err
}

func (a *app) printRedoPreview(p *runquery.RedoPreview) {
	if a.jsonOutput {
		return
	}
	line := func(n int, one, many, rest string) {
		if n > 0 {
			a.printf("%s%s\n", pluralize(n, one, many), rest)
		}
	}
	line(p.Resumes, "run resumes", "runs resume", ", with the same results and idempotency keys.")
	line(p.BeginsAgain, "run begins", "runs begin", " again, with new idempotency keys.")
	if len(p.Repeats.Top) > 0 {
		a.printf("These finished steps execute again:\n")
		a.printTextCounts(p.Repeats, "steps", func(c runquery.TextCount) string { return c.Text })
	}
	line(p.Paused, "run stays", "runs stay", fmt.Sprintf(" paused until `%s`.", a.queueCommand("resume")))
	line(p.Children, "child is left to its selected parent.", "children are left to their selected parents.", "")
	line(p.Refused, "run is", "runs are", " refused:")
	a.printTextCounts(p.Refusals, "reasons", func(c runquery.TextCount) string {
		if c.Runs > 1 {
			return "such as: " + c.Text
		}
		return c.Text
	})
}

func (a *app) printTextCounts(counts runquery.TextCounts, noun string, textOf func(runquery.TextCount) string) {
	const indent = "         "
	for _, c := range counts.Top {
		a.printf("%7d  %s\n", c.Runs, wrapText(escapeLine(textOf(c)), indent))
	}
	if counts.HasMore {
		a.printf("%sand further %s\n", indent, noun)
	}
}
