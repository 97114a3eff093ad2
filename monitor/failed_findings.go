package monitor

import (
	"cmp"
	"errors"

	"github.com/execstore/mongostore/internal/runs/runquery"
)

// readRecentFailures returns a finding for each of the main causes for which runs have failed in the last day. Those of a surge are
// problems, and the others are notes.
func (m *monitor) readRecentFailures(r *pageRequest) (findings findingList) {
	failures, err := m.runs.queries.RecentFailures(r.ctx)
	if errors.Is(err, runquery.ErrNoIndexOfFailures) {
		findings.add(urgencyUnchecked, "Failed runs were not checked", "", m.describeMissingIndexOfFailures())
	} else if err != nil {
		findings.addUnreadable("The failed runs", "", err)
	}
	var surges, others findingList
	for _, g := range failures.Groups {
		f := r.newFailureFinding(g, failures.IsPartial)
		if g.IsSurge {
			surges = append(surges, f)
		} else {
			others = append(others, f)
		}
	}
	for _, list := range []findingList{surges, others} {
		findings.addFirst(list, "more cause of failed runs", "more causes of failed runs", pageURL("failed"))
	}
	return findings
}

func (m *monitor) describeMissingIndexOfFailures() string {
	return "The index of failed runs is missing or still being built. Run " + m.suggestCommand("setup") + "."
}

func (r *pageRequest) newFailureFinding(g runquery.FailureGroup, isPartial bool) finding {
	f := finding{urgency: urgencyFailed, URL: filterOfGroup(g, "").url(), Detail: escapeAndTruncateLine(cmp.Or(g.Cause, causeUnknown))}
	f.Text = pluralize(g.Runs, "run", "runs")
	if g.HasOnlyChildren() {
		f.Text = pluralize(g.Runs, "child run", "child runs")
	}
	f.Text += " of " + quoteName(g.Selection.Workflow) + " failed"
	if isPartial {
		f.Text = "At least " + f.Text
	}
	if g.Runs > 1 {
		f.Text += ", the latest"
	}
	f.Text += " " + r.newTimeView(g.Latest.FinishedAt).Relative()
	if g.IsSurge {
		f.urgency = urgencySurge
	}
	return f
}
