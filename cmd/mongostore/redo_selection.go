package main

import (
	"flag"
	"time"

	"github.com/execstore/mongostore/internal/runs/runquery"
)

// failedRunFlags holds the flags that select failed runs.
type failedRunFlags struct{ since, older, workflow, cause, causeID string }

func addFailedRunFlags(flags *flag.FlagSet) *failedRunFlags {
	f := new(failedRunFlags)
	flags.StringVar(&f.since, "since", "", "select the runs that failed in the last `AGE`, such as 2h, or since a time")
	flags.StringVar(&f.older, "older", "", "only runs that failed more than `AGE` ago; -yes needs a time")
	flags.StringVar(&f.workflow, "definition", "", "only runs of the workflow `NAME`")
	flags.StringVar(&f.cause, "cause", "", "only runs whose error contains `TEXT`")
	flags.StringVar(&f.causeID, "cause-id", "", "only runs with exactly the cause that has this `ID` in the preview")
	return f
}

// parse requires -since for a selection, so that a forgotten flag cannot redo the failures of earlier months. With -yes, it also
// requires a fixed end, or a repeated command would redo the runs that have failed again since.
func (f *failedRunFlags) parse(a *app, hasIDs bool) (s runquery.FailedSelection, err error) {
	switch {
	case hasIDs && *f != failedRunFlags{}:
		return s, usageErrorf("redo takes either IDs or a selection such as -since 2h, not both")
	case hasIDs:
		return s, nil
	case f.since == "":
		return s, usageErrorf("redo requires IDs or -since AGE; to preview the failures of the last day, use `%s -since 1d`",
			a.queueCommand("redo"))
	case f.causeID != "" && !runquery.IsCauseID(f.causeID):
		return s, usageErrorf("-cause-id must be an ID from the preview or from doctor; for a text, use -cause")
	}
	s = runquery.FailedSelection{Workflow: f.workflow, CauseID: f.causeID}
	if f.cause != "" {
		s.HasCause = causeMatcher(f.cause)
	}
	if s.From, err = parseFailureTime(f.since, a.now()); err != nil {
		return s, usageErrorf("-since %s", err)
	}
	if _, err := parseTime(f.older); err != nil && a.changesConfirmed {
		return s, usageErrorf("with -yes, redo requires -older TIME, so that a repetition redoes no run twice; omit -yes to get that time")
	}
	if f.older == "" {
		s.Before = a.now().Add(time.Millisecond).Truncate(time.Millisecond)
		return s, nil
	}
	if s.Before, err = parseFailureTime(f.older, a.now()); err != nil {
		return s, usageErrorf("-older %s", err)
	}
	if !s.Before.After(s.From) {
		return s, usageErrorf("-older must name a later time than -since")
	}
	return s, nil
}

// parseFailureTime is parseCutoff, but allows for the clock of the worker that has stored the failure, which may be ahead.
func parseFailureTime(text string, now time.Time) (time.Time, error) {
	const maxClockSkew = 5 * time.Minute
	if t, err := parseTime(text); err == nil && t.After(now) && t.Sub(now) <= maxClockSkew {
		return t, nil
	}
	return parseCutoff(text, now)
}

// confirmingFlags returns the flag that applies a previewed selection, or "" if the command line needs no further one.
func (f *failedRunFlags) confirmingFlags(s runquery.FailedSelection) string {
	if _, err := parseTime(f.older); err == nil || f.since == "" {
		return ""
	}
	return "-older " + s.Before.UTC().Format(time.RFC3339Nano)
}

// suggestRedo returns the command that previews the redo of exactly the runs of a group.
func (a *app) suggestRedo(g runquery.FailureGroup) string {
	s := g.Selection
	return "`" + joinWords([]string{
		a.queueCommand("redo"), "-definition", shellQuoteID(s.Workflow), "-cause-id", s.CauseID,
		"-since", s.From.UTC().Format(time.RFC3339), "-older", s.Before.UTC().Format(time.RFC3339),
	}) + "`"
}

// maxGroupedFailures is the number of failed runs that a preview groups by cause.
const maxGroupedFailures = 20_000

func (a *app) printFailureGroups(f runquery.Failures) {
	const maxShown = 20
	t := a.newTableWriter([]string{"COUNT", "LAST", "DEFINITION", "CAUSE-ID", "CAUSE"})
	for _, g := range f.Groups[:min(len(f.Groups), maxShown)] {
		count := pluralize(g.Runs, "run", "runs")
		if f.IsPartial {
			count = "at least " + count
		}
		cause := escapeLine(summarizeError(g.Cause))
		t.addRow([]string{count, a.formatAge(g.Latest.FinishedAt), shellQuoteID(g.Selection.Workflow), g.Selection.CauseID, cause})
	}
	_ = t.Flush() // the command ignores write errors in all text output
	if rest := len(f.Groups) - maxShown; rest > 0 {
		a.printf("and %s\n", pluralize(rest, "more cause", "more causes"))
	}
	if len(f.Groups) > 0 {
		a.printf("\n")
	}
}
