package monitor

import (
	"fmt"
	"slices"

	"github.com/execstore/mongostore/internal/runs/runquery"
)

const (
	maxUntalliedRuns = 5000 // a page itself counts up to this many finished runs that no engine has counted yet
	maxNamedFindings = 3    // the findings of one kind, such as stopped schedules, that addFirst keeps from a long list
)

// readRunFindings checks a queue's failing runs, schedules, limits, finished runs and indexes. It turns each error into a finding, so that
// the other checks still run.
func (m *monitor) readRunFindings(r *pageRequest, data *overviewPage) {
	if err := m.readFailures(r, data); err != nil {
		data.FailuresUnknown = true
		data.Findings.addUnreadable("The failing runs", pageURL("stuck"), err)
	}
	if m.runs.err == nil {
		data.Findings.addPauses(r, m.workflowPauses())
	}
	if failures := m.readRecentFailures(r); !failures.IsIncomplete() { // the last check reports a missing index
		data.Findings = append(data.Findings, failures...)
	}
	if err := m.readScheduleFindings(r, &data.Findings); err != nil {
		data.Findings.addUnreadable("The schedules", pageURL("schedules"), err)
	}
	if err := m.readLimitFindings(r, &data.Findings); err != nil {
		data.Findings.addUnreadable("The limits", pageURL("limits"), err)
	}
	if finished, err := m.runs.queries.ReadFinished(r.ctx, r.now, maxUntalliedRuns); err != nil {
		data.Findings.addUnreadable("The counts of finished runs", "", err)
	} else {
		data.finished = &finished
	}
	if lacks, err := m.runs.queries.LacksIndexes(r.ctx); err != nil {
		data.Findings.addUnreadable("The indexes of runs", "", err)
	} else if lacks {
		advice := "Runs are listed by ID, and some failing or failed runs may not be counted. Run " + m.suggestCommand("setup") + "."
		data.Findings.add(urgencyUnchecked, "Indexes of runs are missing or still being built", "", advice)
	}
}

func (m *monitor) readFailures(r *pageRequest, data *overviewPage) (err error) {
	if data.Failures, err = m.runs.queries.CountFailures(r.ctx, maxDisplayedCount+1); err != nil {
		return err
	}
	c := data.Failures
	if c.Failing > 0 {
		data.failing, _, err = m.runs.queries.Failing(r.ctx, "", maxDisplayedCount, maxDisplayedCount+1)
	}
	data.Findings.addBlockedRuns(data.failing, c)
	data.Findings.addCount(urgencyFailing, c.Failing-c.Blocked, "run has a step that keeps failing", "runs have a step that keeps failing",
		pageURL("stuck", "only", onlySteps), describeMainCause(data.failing, false))
	data.Findings.addCount(urgencyRetrying, c.Retrying-c.Failing, "run is retrying after a recent failure",
		"runs are retrying after a recent failure", retryingRunsURL(""), "")
	if c.IsPartial {
		data.Findings.add(urgencyUnchecked, "Only about 1,000 retrying runs were checked, so more may be failing", pageURL("stuck"), "")
	}
	return err
}

// addBlockedRuns adds the findings for blocked runs. Runs whose error names a remedy get one finding for each cause, with that remedy. All
// other blocked runs share one finding.
func (l *findingList) addBlockedRuns(failing []runquery.Row, c runquery.FailureCounts) {
	var withRemedy, others []runquery.Row
	for _, row := range failing {
		if row.Difference().Group != "" {
			withRemedy = append(withRemedy, row)
			c.Blocked--
		} else if row.Failure.IsBlocked() {
			others = append(others, row)
		}
	}
	atLeast := ""
	url := pageURL("stuck", "only", onlyBlocked)
	if len(withRemedy) > 0 && c.Failing > maxDisplayedCount { // only the first failing runs were read, so a group may be larger
		atLeast = "At least "
	}
	var differences findingList
	listing := causeListing[runquery.Row]{differenceOf: runquery.Row.Difference, params: []string{"page", "stuck", "only", onlyBlocked}}
	for _, g := range listing.countGroups(withRemedy, causeFilter{}, "") {
		text := atLeast + pluralize(g.Count, "run is", "runs are") + " blocked"
		differences.add(urgencyBlocked, text, g.URL, escapeErrorText(g.Text+".\n"+g.Remedy))
	}
	l.addFirst(differences, "more cause blocks runs", "more causes block runs", url)
	l.addCount(urgencyBlocked, c.Blocked, "run is blocked by a bug", "runs are blocked by a bug", url, describeMainCause(others, true))
}

// describeMainCause returns an example of the most frequent error, and says how many other causes there are. It considers only the blocked
// runs if isBlocked is true, and only the other failing runs if it is false.
func describeMainCause(failing []runquery.Row, isBlocked bool) string {
	rows := slices.DeleteFunc(slices.Clone(failing), func(row runquery.Row) bool { return row.Failure.IsBlocked() != isBlocked })
	listing := causeListing[runquery.Row]{causeOf: causeOfFailingRun, groups: map[string]string{}}
	counts := map[string]int{}
	main := ""
	mainCount := 0
	for _, row := range rows {
		group := listing.groupOf(row)
		counts[group]++
		if counts[group] > mainCount {
			main = firstLine(causeOfFailingRun(row))
			mainCount = counts[group]
		}
	}
	if len(counts) > 1 {
		return fmt.Sprintf("%s (and %s)", main, pluralize(len(counts)-1, "other cause", "other causes"))
	}
	return main
}

func (m *monitor) readScheduleFindings(r *pageRequest, findings *findingList) error {
	schedules, err := m.runs.queries.CheckSchedules(r.ctx, r.now)
	if err != nil {
		return err
	}
	m.noteSchedules(r.ctx, len(schedules))
	m.schedulesCheckedInMinute.Store(r.now.Unix() / 60)
	var problems, paused findingList
	for _, s := range schedules {
		text, detail := r.describeSchedule(s)
		if s.IsProblem {
			problems.add(urgencySchedule, text, pageURL("schedules"), detail)
		} else if s.State == runquery.SchedulePaused {
			paused.add(urgencyNote, text, pageURL("schedules"), detail)
		}
	}
	findings.addFirst(problems, "more schedule starts no runs", "more schedules start no runs", pageURL("schedules"))
	findings.addFirst(paused, "more schedule is paused", "more schedules are paused", pageURL("schedules"))
	return nil
}

func (r *pageRequest) describeSchedule(s runquery.CheckedSchedule) (text, detail string) {
	subject := "The schedule " + quoteName(s.Name)
	switch s.State {
	case runquery.ScheduleStopped:
		return subject + " has stopped", "It was cancelled or terminated, and starts no runs until it is restarted."
	case runquery.ScheduleDamaged:
		detail = firstLine(s.Err.Error())
	case runquery.ScheduleBlocked:
		detail = firstLine(s.Failure.Error)
	case runquery.ScheduleHeldUp:
		detail = "Its previous run, " + escapeAndTruncateLine(s.WaitsFor) + ", has not finished."
	case runquery.ScheduleOverdue:
		detail = "It was due " + r.newTimeView(s.DueAt()).Relative() + "."
	}
	return subject + " is " + spellScheduleState(s.State), detail
}

// addFirst adds the first maxNamedFindings findings of all, followed by one finding that counts the rest. If only one would be left to
// count, it adds that finding itself.
func (l *findingList) addFirst(all findingList, one, many, url string) {
	if len(all) <= maxNamedFindings+1 {
		*l = append(*l, all...)
		return
	}
	*l = append(*l, all[:maxNamedFindings]...)
	l.addCount(all[0].urgency, len(all)-maxNamedFindings, one, many, url, "")
}
