package main

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/runs/runquery"
)

// reportFailingRuns reports the runs that flow.Stats counts as failing. It adds separate findings for blocked runs whose error names a
// remedy, for runs that another bug blocks, and for runs whose step keeps failing.
func (x *checkup) reportFailingRuns(ctx context.Context, runs *executionBackend) error {
	var blocked, failing failureGroup
	byDifference := map[string]*failureGroup{}
	for row, err := range runs.runQueries().AllFailing(ctx) {
		switch d := row.Difference(); {
		case err != nil:
			return err
		case d.Group != "":
			byDifference[d.Group] = cmp.Or(byDifference[d.Group], &failureGroup{})
			byDifference[d.Group].add(row)
		case row.Failure.IsBlocked():
			blocked.add(row)
		default:
			failing.add(row)
		}
	}
	list := "run `" + x.queueCommand("stuck") + "` to list the runs; "
	x.reportDifferences(byDifference)
	if blocked.count > 0 {
		x.reportBlockedRuns(&blocked, list+"deploy a fix, then run ")
	}
	if failing.count > 0 {
		problem := pluralize(failing.count, "run has", "runs have") + " a step that has been failing for longer than flow.Options.StuckAfter"
		x.addFinding(severityBad, problem+failing.describe(x.app),
			list+"once the cause is fixed, "+failing.suggestRetry(x.app)+" ends the backoffs")
	}
	return nil
}

// reportDifferences reports the blocked runs whose error names a remedy. The map has one group of runs for each cause. The five largest
// groups get a finding each, and one more finding counts the rest.
func (x *checkup) reportDifferences(groups map[string]*failureGroup) {
	const maxShown = 5
	keys := slices.Sorted(maps.Keys(groups))
	slices.SortStableFunc(keys, func(a, b string) int { return groups[b].count - groups[a].count })
	for _, key := range keys[:min(len(keys), maxShown)] {
		g := groups[key]
		advice := g.adviceForBlock(x.app)
		x.addFinding(severityBad, pluralize(g.count, "run is", "runs are")+" blocked"+g.describe(x.app), strings.Join(advice, "\n"))
	}
	if rest := len(keys) - maxShown; rest > 0 {
		x.addFinding(severityBad, "and "+pluralize(rest, "more cause blocks", "more causes block")+" runs",
			"run `"+x.queueCommand("stuck -causes")+"` to list them")
	}
}

// reportBlockedRuns adds a finding for g. The advice begins with the text in fix, and ends with the commands that retry or end the runs.
func (x *checkup) reportBlockedRuns(g *failureGroup, fix string) {
	fix += g.suggestRetry(x.app)
	if !g.example.IsSchedule() {
		fix += ", or end a run without undoing its effects, as in " + x.suggest("terminate -yes", g.example.ID)
	}
	x.addFinding(severityBad, pluralize(g.count, "run is", "runs are")+" blocked by a bug"+g.describe(x.app), fix)
}

// failureGroup summarizes failing runs.
type failureGroup struct {
	count   int
	example runquery.Row // the run to name in the finding; a schedule only if the group has nothing else
	causes  causeCounts
}

func (g *failureGroup) add(row runquery.Row) {
	g.count++
	if g.count == 1 {
		g.example = row
		g.causes = causeCounts{}
	} else if g.example.IsSchedule() {
		g.example = row
	}
	if d := row.Difference(); d.Group != "" {
		g.causes.addToGroup(d.Group, d.Text, "", row.Failure.Since)
	} else {
		g.causes.add(summarizeError(row.Failure.Error), row.Failure.Since)
	}
}

// suggestRetry returns the command that retries the group. For a group of one run it names that run, because -all would also end the
// backoffs of all other runs in the queue.
func (g *failureGroup) suggestRetry(a *app) string {
	if g.example.Difference().NeedsResume {
		return a.suggest("resume -yes", g.example.ID)
	}
	if g.count == 1 {
		return a.suggest("retry -yes", g.example.ID)
	}
	return "`" + a.queueCommand("retry -all -yes") + "`"
}

func (g *failureGroup) describe(a *app) string {
	example := shellQuoteID(g.example.ID) + ", for " + a.formatAge(g.example.Failure.Since)
	causes := g.causes.sorted()
	if g.count > 1 {
		example = "such as " + example
	}
	if len(causes) > 1 {
		return " (" + example + "); the most common error, in " + pluralize(causes[0].Count, "run", "runs") + ", is: " + causes[0].Cause
	}
	return " (" + example + "); the error is: " + causes[0].Cause
}

// summarizeError returns the first line of an error, truncated. That leaves out the stack trace of a panic.
func summarizeError(text string) string {
	const maxRunes = 200
	line, _, _ := strings.Cut(strings.TrimSpace(text), "\n")
	return truncate(line, maxRunes)
}

// checkSchedules reports the schedules of Workflow.Schedule that start no runs. The check is left out if the queue has no schedule of that
// kind. It does not read the editable schedules of cron.Register, because a queue may have very many.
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

// noteMissingRunIndexes adds a note if the indexes for monitoring runs are missing. That does not count as a problem, because runs execute
// without those indexes.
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
