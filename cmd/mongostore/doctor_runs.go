package main

import (
	"context"
	"strings"

	"github.com/execstore/mongostore/internal/runquery"
)

// reportFailingRuns reports the runs that flow.Stats counts as failing: the blocked ones, and the others.
func (x *checkup) reportFailingRuns(ctx context.Context, runs *executionBackend) error {
	var blocked, failing failureGroup
	for row, err := range runs.runQueries().AllFailing(ctx) {
		switch {
		case err != nil:
			return err
		case row.Failure.IsBlocked():
			blocked.add(row)
		default:
			failing.add(row)
		}
	}
	list := "run `mongostore " + x.withQueue("stuck") + "` to list the runs; "
	if blocked.count > 0 {
		fix := list + "deploy a fix, then run " + blocked.suggestRetry(x.app)
		if !blocked.example.IsSchedule() {
			fix += ", or end a run without undoing its effects, as in " + x.suggest("terminate -yes", blocked.example.ID)
		}
		x.addFinding(severityBad, pluralize(blocked.count, "run is", "runs are")+" blocked by a bug"+blocked.describe(x.app), fix)
	}
	if failing.count > 0 {
		problem := pluralize(failing.count, "run has", "runs have") + " a step that has been failing for longer than flow.Options.StuckAfter"
		x.addFinding(severityBad, problem+failing.describe(x.app),
			list+"once the cause is fixed, "+failing.suggestRetry(x.app)+" ends the backoffs")
	}
	return nil
}

// failureGroup summarizes failing runs.
type failureGroup struct {
	count   int
	example runquery.Row // the first run, unless that is a schedule and a later one is not
	causes  causeCounts
}

func (g *failureGroup) add(row runquery.Row) {
	if g.count++; g.count == 1 {
		g.example, g.causes = row, causeCounts{}
	} else if g.example.IsSchedule() {
		g.example = row
	}
	g.causes.add(summarizeError(row.Failure.Error), row.Failure.Since)
}

// suggestRetry names a single run, because -all also ends the backoffs of the other runs in the queue.
func (g *failureGroup) suggestRetry(a *app) string {
	if g.count == 1 {
		return a.suggest("retry -yes", g.example.ID)
	}
	return "`mongostore " + a.withQueue("retry -all -yes") + "`"
}

func (g *failureGroup) describe(a *app) string {
	example, causes := shellQuoteID(g.example.ID)+", for "+a.formatAge(g.example.Failure.Since), g.causes.sorted()
	if g.count > 1 {
		example = "such as " + example
	}
	if len(causes) > 1 {
		return " (" + example + "); the most common error, in " + pluralize(causes[0].Count, "run", "runs") + ", is: " + causes[0].Cause
	}
	return " (" + example + "); the error is: " + causes[0].Cause
}

// summarizeError leaves out the stack of a panic, and the rest of a long text.
func summarizeError(text string) string {
	const maxRunes = 200
	line, _, _ := strings.Cut(strings.TrimSpace(text), "\n")
	return truncate(line, maxRunes)
}

// checkSchedules applies only to a queue that has schedules.
func checkSchedules(ctx context.Context, x *checkup) error {
	if !x.useFlow || !x.hasExecutionsCollection() {
		return errNotApplicable
	}
	runs, err := x.newExecutionBackend(ctx)
	if err != nil {
		return err
	}
	schedules, err := runs.readSchedules(ctx)
	if err == nil && len(schedules) == 0 {
		return errNotApplicable
	}
	for _, s := range schedules {
		if level, problem, fix := s.diagnose(x.app); level != severityOK {
			x.addFinding(level, problem, fix)
		}
	}
	return err
}

// noteMissingRunIndexes reports no problem, because runs execute without those indexes, and earlier releases do not create them.
func (x *checkup) noteMissingRunIndexes(ctx context.Context) error {
	runs, err := x.newExecutionBackend(ctx)
	if err != nil {
		return err
	}
	isLacking, err := runs.runQueries().LacksIndexes(ctx)
	if isLacking {
		x.addFinding(severityNote, x.dbName+"."+x.names.executions+" lacks indexes for monitoring, or is still building them, "+
			"so runs may not be listed by start time, or counted as failing while they wait for a slot", "run "+x.setupCommandFor(false, ""))
	}
	return err
}
