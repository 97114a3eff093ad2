package monitor

import (
	"cmp"
	"slices"
)

// urgency orders findings, most urgent first.
type urgency int

const (
	urgencyUnreadable urgency = iota // first, because an unreadable store may hide any other problem
	urgencyOverdue                   // second, because overdue work can mean that no worker is running
	urgencySurge                     // more runs of a workflow fail than succeed
	urgencyBlocked
	urgencyFailing
	urgencyDead
	urgencySchedule
	urgencyLimit

	urgencyUnchecked // a note: a check was skipped or cut short, so the page may miss problems
	urgencyPaused    // a note: a workflow or a handler is paused
	urgencyFailed    // a note: runs have failed, as some do in ordinary business
	urgencyRetrying  // a note: runs are retrying, but do not count as failing yet
	urgencyNote
)

// finding is one line at the top of an overview: either a problem that needs an operator's attention, or a note.
type finding struct {
	urgency   urgency
	Text, URL string
	Detail    string // one line, escaped
	Part      string // the name of the store or queue; set only on the site's overview
}

type findingList []finding

func (l *findingList) add(u urgency, text, url, detail string) {
	*l = append(*l, finding{urgency: u, Text: text, URL: url, Detail: detail})
}

// addCount adds a finding such as "3 runs are retrying", unless count is 0.
func (l *findingList) addCount(u urgency, count int, one, many, url, detail string) {
	switch {
	case count == 1:
		l.add(u, "1 "+one, url, detail)
	case count > maxDisplayedCount:
		l.add(u, "More than 1,000 "+many, url, detail)
	case count > 0:
		l.add(u, formatCount(count)+" "+many, url, detail)
	}
}

func (l *findingList) addUnreadable(subject, url string, err error) {
	p := toPageError(err)
	l.add(urgencyUnreadable, subject+" cannot be read", url, p.Title+". "+cmp.Or(p.Text, firstLine(p.Detail)))
}

func (l findingList) sort() {
	slices.SortStableFunc(l, func(a, b finding) int { return cmp.Compare(a.urgency, b.urgency) })
}

func (l findingList) between(first, last urgency) findingList {
	return slices.DeleteFunc(slices.Clone(l), func(f finding) bool { return f.urgency < first || f.urgency > last })
}

// Problems returns the findings that are not notes.
func (l findingList) Problems() findingList { return l.between(urgencyUnreadable, urgencyLimit) }

// Notes returns the findings that do not count as problems.
func (l findingList) Notes() findingList { return l.between(urgencyUnchecked, urgencyNote) }

// IsIncomplete reports whether something was left unchecked.
func (l findingList) IsIncomplete() bool {
	return len(l.between(urgencyUnchecked, urgencyUnchecked)) > 0
}

// HasFailedRuns reports whether a note says that runs have failed.
func (l findingList) HasFailedRuns() bool { return len(l.between(urgencyFailed, urgencyFailed)) > 0 }

// quietHeadline is the headline of a page without problems.
func (l findingList) quietHeadline(retrying int) string {
	switch {
	case l.IsIncomplete():
		return "Not everything could be checked"
	case len(l.between(urgencyPaused, urgencyPaused)) > 0:
		return "Some work is paused"
	case l.HasFailedRuns():
		return "Runs have failed in the last day"
	case retrying == 1:
		return "1 run is retrying, but is not stuck yet"
	case retrying > 0:
		return formatCount(retrying) + " runs are retrying, but none is stuck yet"
	}
	return "Nothing is stuck"
}
