package monitor

import (
	"fmt"
	"slices"

	"github.com/execstore/mongostore/internal/runs/limits"
)

// readLimitFindings adds the problems and notes that a diagnosis of the queue's limits reports.
func (m *monitor) readLimitFindings(r *pageRequest, findings *findingList) error {
	if m.runs.limits == nil {
		return nil
	}
	d, err := m.runs.limits.Diagnose(r.ctx, r.now, rowsPerPage)
	if d.HasLimits {
		m.limitsExist.Store(true)
	}
	// Each list is truncated separately, so that the long waits of many keys cannot push a damaged limit off the page.
	var ofLimits, waits, notes findingList
	for _, f := range d.Findings {
		text, url, detail := r.describeLimitFinding(f)
		switch {
		case !f.IsProblem:
			notes.add(urgencyNote, text, url, detail)
		case f.Kind == limits.LongWait:
			waits.add(urgencyLimit, text, url, detail)
		default:
			ofLimits.add(urgencyLimit, text, url, detail)
		}
	}
	rest := "waited over " + formatDuration(limits.LongWaitAfter) + " for a limit"
	findings.addFirst(ofLimits, "more problem with limits", "more problems with limits", pageURL("limits"))
	findings.addFirst(waits, "more key has "+rest, "more keys have "+rest, pageURL("limits"))
	findings.addFirst(notes, "more note on limits", "more notes on limits", pageURL("limits"))
	for _, name := range d.Capped {
		text := fmt.Sprintf("Only %s of the runs that wait for the limit %s were checked", groupDigits(limits.MaxCountedRuns), quoteName(name))
		findings.add(urgencyUnchecked, text, limitURL(name), "")
	}
	if d.IsPartial {
		findings.add(urgencyUnchecked, fmt.Sprintf("Only the first %d limits were checked", rowsPerPage), pageURL("limits"), "")
	}
	return err
}

func quoteName(name string) string { return "“" + escapeAndTruncateLine(name) + "”" }

func (r *pageRequest) describeLimitFinding(f limits.Finding) (text, url, detail string) {
	limit := "limit " + quoteName(f.Report.Name)
	url = limitURL(f.Report.Name)
	if f.Key != "" {
		url = limitURL(f.Report.Name, "key", escapeFilterValue(f.Key))
	}
	switch f.Kind {
	case limits.Damaged:
		return "The " + limit + " is damaged", url, "It admits nothing until it is repaired."
	case limits.Undeclared:
		return "The " + limit + " has lost its quotas", url, "It admits nothing until an engine that has it starts."
	case limits.Unstored:
		return "Runs wait for the " + limit + ", which no engine has stored", pageURL("execution", "id", f.Run),
			"Start an engine for this queue that has the limit in Options.Limits."
	case limits.Unserved:
		return "No engine is serving the " + limit, url,
			groupDigits(f.Report.Waiting) + " waiting. Check that an engine for this queue is running, with the limit in Options.Limits."
	case limits.QuotaStopped:
		quota := "The total quota of the "
		if f.Key != "" {
			quota = "The quota of the key " + quoteName(f.Key) + " in the "
		}
		return quota + limit + " admits nothing", url,
			fmt.Sprintf("%s waiting, for up to %s.", groupDigits(f.Waiting), r.newTimeView(f.WaitingSince).Age())
	case limits.LongWait:
		subject := "Runs without a key"
		if f.Key != "" {
			subject = "Runs with the key " + quoteName(f.Key)
		}
		detail = fmt.Sprintf("%s waiting, %s in use. Quota of the key: %s. Total quota: %s.",
			groupDigits(f.Waiting), pluralize(f.Holders, "slot", "slots"), formatQuota(f.Quota), formatQuota(f.Report.Quota))
		if len(f.Idle) > 0 {
			detail = describeIdleHolders(f.Idle) + ". " + detail
		}
		return fmt.Sprintf("%s have waited %s for the %s", subject, r.newTimeView(f.WaitingSince).Age(), limit), url, detail
	case limits.IdleSlots:
		if f.IsProblem {
			detail = "Other runs are waiting, and cannot start until a slot is free."
		}
	}
	return describeIdleHolders(f.Idle) + " of the " + limit, url, detail
}

// describeIdleHolders describes runs that hold a slot although they are paused, blocked or dead-lettered. It names the first run, and
// counts the others.
func describeIdleHolders(idle []limits.IdleHolder) string {
	subject := "The " + idle[0].Cause() + " run " + quoteName(idle[0].Run)
	runs := slices.CompactFunc(slices.Clone(idle), func(a, b limits.IdleHolder) bool { return a.Run == b.Run })
	if len(runs) == 1 {
		return subject + " holds a slot"
	}
	return subject + " and " + pluralize(len(runs)-1, "other idle run", "other idle runs") + " hold slots"
}
