package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/execstore/mongostore/internal/runs/runquery"
)

// checkRecentFailures reports the runs that have failed in the last day, by workflow and cause. Only a surge is a problem, so that ordinary
// failures do not change the exit code.
func checkRecentFailures(ctx context.Context, x *checkup) error {
	const maxShown = 5
	if !x.useFlow || !x.hasExecutionsCollection() {
		return errNotApplicable
	}
	runs, err := x.newExecutionBackend(ctx)
	if err != nil {
		return err
	}
	failures, err := runs.runQueries().RecentFailures(ctx)
	if errors.Is(err, runquery.ErrNoIndexOfFailures) {
		x.skipCheck(runquery.ErrNoIndexOfFailures.Error(), "see the check setup")
		return nil
	}
	for _, g := range failures.Groups[:min(len(failures.Groups), maxShown)] {
		x.reportFailureGroup(g, failures.IsPartial)
	}
	if rest := len(failures.Groups) - maxShown; rest > 0 {
		x.addFinding(severityNote, "runs have also failed for "+pluralize(rest, "more cause", "more causes"),
			"run `"+x.queueCommand("redo")+" -since 1d` to list them; without -yes, it changes nothing")
	}
	return err
}

func (x *checkup) reportFailureGroup(g runquery.FailureGroup, isPartial bool) {
	count := pluralize(g.Runs, "run", "runs")
	fix := "once the cause is fixed, preview a redo with " + x.suggestRedo(g)
	if g.HasOnlyChildren() {
		count = pluralize(g.Runs, "child run", "child runs")
		fix = "a child is redone with its top-level run; see " + x.suggest("show", g.Latest.ID)
	}
	if isPartial {
		count = "at least " + count
	}
	problem := fmt.Sprintf("%s of %s failed in the last day, the latest (%s) %s ago", count, shellQuoteID(g.Selection.Workflow),
		shellQuoteID(g.Latest.ID), x.formatAge(g.Latest.FinishedAt))
	level := severityNote
	if g.IsSurge {
		level = severityBad
		problem += "; in the last hour, more of its runs failed than succeeded"
	}
	x.addFinding(level, problem+"; the error is: "+summarizeError(g.Cause), fix)
}
