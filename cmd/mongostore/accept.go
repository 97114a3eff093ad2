package main

import (
	"context"
	"flag"
	"slices"
	"strconv"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

var acceptCmd = subcommand{
	name:         "accept",
	argsSynopsis: "[RUN...]",
	maxArgs:      -1,
	defineFlags:  acceptCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "let blocked runs continue with the deployed code, as after a rollback",
	help: `  It lists the stored calls that the code misses, and the members of stored
  values that it would lose. Each run then continues without exactly those.
  Example: mongostore accept -cause 'step check fraud'
`,
}

func acceptCommand(flags *flag.FlagSet) commandFunc {
	cause := flags.String("cause", "", "the blocked runs whose error contains `TEXT`")
	seen := flags.String("seen", "", "refuse unless all is as in the dry run that printed `TOKEN`")
	return func(ctx context.Context, a *app, ids []string) error {
		if (len(ids) > 0) == (*cause != "") {
			return usageErrorf("accept requires either IDs or -cause TEXT; run `%s` to list the causes", a.queueCommand("stuck -causes"))
		}
		x, err := a.openExecutions(ctx)
		if err == nil && *cause != "" {
			ids, err = x.findAcceptableRuns(ctx, *cause)
		}
		if err != nil {
			return err
		}
		return x.acceptDifferences(ctx, ids, *seen)
	}
}

func (x *executionBackend) findAcceptableRuns(ctx context.Context, cause string) (ids []string, _ error) {
	store, err := x.app.openBackend(ctx)
	if err != nil {
		return nil, err
	}
	var others int
	for e, err := range filterByCause(store.stuckEntries(ctx), cause) {
		switch {
		case err != nil:
			return nil, err
		case e.difference.IsAcceptable:
			ids = append(ids, e.ID)
		case e.Kind == "run":
			others++
		}
	}
	skipped := pluralize(others, "matching run has", "matching runs have") + " no difference to accept"
	switch {
	case len(ids)+others == 0:
		return nil, &exitError{exitNotFound, "no blocked run matches", "run `" + x.app.queueCommand("stuck -causes") + "` to list the causes"}
	case len(ids) == 0:
		return nil, &exitError{exitProblemFound, skipped, runquery.NoDifferencesHint}
	case others > 0:
		x.app.logf("%s", skipped)
	}
	return ids, nil
}

// acceptDifferences previews and accepts the differences of the runs. seen is empty, or the token of an earlier preview.
func (x *executionBackend) acceptDifferences(ctx context.Context, ids []string, seen string) error {
	a := x.app
	runs := runquery.DifferencesByRun{}
	change := a.acceptChange(runs)
	set := &changeSet{app: a}
	for _, id := range uniqueIDs(ids) {
		if err := set.add(x.planRunChange(ctx, id, change)); err != nil {
			return err
		}
	}
	planned := plannedChange{effectDescription: "continue with the deployed code"}
	if len(runs) > 0 {
		planned.preview = a.previewAcceptance(runs)
	}
	seenFlag := "-seen " + runs.Token()
	if len(runs) > 0 && seen != "" && seen != runs.Token() {
		set.flushRefusal()
		return &exitError{exitProblemFound, "nothing was changed, because the runs or their differences have changed since the preview",
			"check the differences again, and then pass " + seenFlag}
	}
	planned.confirmingFlags = seenFlag
	return set.apply(ctx, planned)
}

// acceptChange returns the change that accepts a run's differences. Its check adds them to runs.
func (a *app) acceptChange(runs runquery.DifferencesByRun) runChange {
	return runChange{
		check: func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error {
			id := run.Summary.ID
			switch state := decodeState(run); {
			case len(state.CurrentDifferences()) > 0:
				runs[id] = state.CurrentDifferences()
				return nil
			case state.Blocked.Pending:
				return cannotChange(a.nameItem(id)+" is blocked, but has no difference to accept", runquery.NoDifferencesHint)
			case len(state.CurrentAccepted().All) > 0:
				return needsNoChange("the differences of "+a.nameItem(id)+" are already accepted", "")
			}
			return cannotChange(a.nameItem(id)+" is not blocked", "")
		},
		perform: func(ctx context.Context, e *flow.Engine, id string) error {
			var differences []flow.Difference
			for _, d := range runs[id] {
				differences = append(differences, flow.Difference(d))
			}
			return skipIfRefused(e.AcceptDifferences(ctx, id, differences), "see "+a.suggest("accept", id))
		},
	}
}

// previewAcceptance prints the differences, unless -json is set, and returns them for the JSON output.
func (a *app) previewAcceptance(runs runquery.DifferencesByRun) *runquery.Preview {
	section := runquery.Section{Title: "Differences"}
	for _, c := range runs.Count() {
		section.Calls = append(section.Calls, runquery.PreviewCall{Name: c.Text, Marks: []string{strconv.Itoa(c.Count)}})
	}
	if !a.jsonOutput {
		a.printf("%7s  %s\n", "COUNT", "DIFFERENCE")
		a.printDifferenceCounts(runs.Count())
		a.logf("%s", runquery.AcceptanceWarning)
	}
	return &runquery.Preview{Sections: []runquery.Section{section}, Notes: []string{runquery.AcceptanceWarning}}
}

func (a *app) printDifferenceCounts(counts []runquery.DifferenceCount) {
	for _, c := range counts {
		a.printf("%7d  %s\n", c.Count, escapeLine(c.Text))
	}
}

// printDifferences prints the differences that block a run, and those that are accepted.
func (d *runDetails) printDifferences(a *app) {
	a.printHeadingIfAny(len(d.Differences), "differences that can be accepted")
	a.printDifferenceCounts(runquery.DifferencesByRun{"": d.Differences}.Count())
	a.printHeadingIfAny(len(d.AcceptedDifferences), "differences accepted by an operator, last at "+formatTime(d.AcceptedAt))
	a.printDifferenceCounts(runquery.DifferencesByRun{"": d.AcceptedDifferences}.Count())
}

// adviceForBlock returns the remedies for a group of runs with the same difference, with the command that accepts it.
func (g *failureGroup) adviceForBlock(a *app) []string {
	d := g.example.Difference()
	advice := slices.DeleteFunc(d.Advice(), func(line string) bool { return line == causes.AcceptAdvice })
	advice = append(advice, "After a deploy, run "+g.suggestRetry(a))
	if !d.IsAcceptable {
		return advice
	}
	command := a.suggest("accept", g.example.ID)
	if g.count > 1 {
		command = "`" + a.queueCommand("accept") + " -cause " + shellQuoteID(d.Group) + "`"
	}
	return append(advice, "To continue without a deploy, as after a rollback, run "+command)
}
