package monitor

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/limits"
)

// longLimitWait separates a key that is stuck behind its limit from an ordinary backlog.
const longLimitWait = 15 * time.Minute

// readLimitFindings adds the limits that need an operator.
func (m *monitor) readLimitFindings(r *pageRequest, findings *findingList) error {
	if exist, err := m.checkForLimits(r.ctx); !exist {
		return err
	}
	stored, err := m.runs.limits.Store().List(r.ctx, mongostore.ListOptions{Limit: rowsPerPage})
	if err != nil {
		return err
	}
	if stored.Next != "" {
		findings.add(urgencyUnchecked, fmt.Sprintf("Only the first %d limits were checked", rowsPerPage), pageURL("limits"), "")
	}
	var damaged, withoutQuotas, withIdleHolders []string
	for _, l := range stored.Items {
		var report *limits.Report
		var idle []limits.IdleHolder
		if report, err = m.runs.limits.Report(r.ctx, l.ID); err == nil && report.Holders > 0 {
			idle, err = m.runs.limits.IdleHolders(r.ctx, l.ID)
		}
		if errors.Is(err, mongostore.ErrNotFound) { // deleted since the listing
			err = nil
			continue
		}
		if err != nil {
			break
		}
		switch findings.addLongWaits(r, report); {
		case report.Err != nil:
			damaged = append(damaged, l.ID)
		case report.Declared == nil:
			withoutQuotas = append(withoutQuotas, l.ID)
		case len(idle) > 0:
			withIdleHolders = append(withIdleHolders, l.ID)
		}
	}
	findings.addLimits(damaged, "limit is damaged", "limits are damaged", "admits nothing until it is repaired")
	findings.addLimits(withoutQuotas, "limit has lost its quotas", "limits have lost their quotas", "admits nothing until an engine starts")
	findings.addLimits(withIdleHolders, "limit has idle holders", "limits have idle holders",
		"paused, blocked or dead-lettered runs keep slots")
	return err
}

func (l *findingList) addLimits(names []string, one, many, effect string) {
	if len(names) > 0 {
		l.addCount(urgencyLimit, len(names), one, many, limitURL(names[0]), joinNames(names)+": "+effect+".")
	}
}

// addLongWaits names the keys that have waited longest.
func (l *findingList) addLongWaits(r *pageRequest, report *limits.Report) {
	keys := slices.DeleteFunc(slices.Clone(report.Keys), func(k limits.KeyUse) bool {
		return k.WaitingSince.IsZero() || r.now.Sub(k.WaitingSince) <= longLimitWait
	})
	slices.SortStableFunc(keys, func(a, b limits.KeyUse) int { return a.WaitingSince.Compare(b.WaitingSince) })
	limit := "the limit “" + escapeAndTruncateLine(report.Name) + "”"
	var waits findingList
	for _, k := range keys {
		subject := "Work without a key"
		if k.Key != "" {
			subject = "The key “" + escapeAndTruncateLine(k.Key) + "”"
		}
		detail := fmt.Sprintf("%s waiting, %s in use.", groupDigits(k.Waiting), pluralize(k.Holders, "slot", "slots"))
		if report.Declared != nil {
			detail += fmt.Sprintf(" Its quota: %s. Total quota: %s.", formatQuota(k.Quota), formatQuota(report.Quota))
		}
		text := fmt.Sprintf("%s has waited %s behind %s", subject, r.newTimeView(k.WaitingSince).Age(), limit)
		waits.add(urgencyLimit, text, limitURL(report.Name, "key", escapeFilterValue(k.Key)), detail)
	}
	rest := fmt.Sprintf("waited over %s behind %s", formatDuration(longLimitWait), limit)
	l.addFirst(waits, "more key has "+rest, "more keys have "+rest, limitURL(report.Name))
	if report.IsCapped {
		text := fmt.Sprintf("Only %s of the runs that wait for %s were checked", groupDigits(limits.MaxCountedRuns), limit)
		l.add(urgencyUnchecked, text, limitURL(report.Name), "")
	}
}
