package monitor

import (
	"strconv"
	"strings"
)

// notice reports the outcome of the action that led to a page.
type notice struct {
	Text    string
	Changed bool
}

// runNotices maps the summaries of actions in a queue (see performFunc) to notices that have a fixed text.
var runNotices = map[string]notice{
	"signalled":      {"The signal was sent.", true},
	"cancelled":      {"The run was asked to cancel. It may still run steps to undo its effects.", true},
	"resumed":        {"The run is due again.", true},
	"still paused":   {"The run is paused. It retries its failed work when the pause ends.", true},
	"terminated":     {"The run was terminated.", true},
	"rewound":        {"The run was rewound, and is still paused. Make any further repair, then press Resume to continue it.", true},
	"resolved":       {"The step was resolved, and the run is still paused. Make any further repair, then press Resume to continue it.", true},
	"already asked":  {"Nothing was changed. The run had already been asked to cancel.", false},
	"nothing failed": {"Nothing was changed. The run has no failed or dead-lettered work.", false},

	"signals discarded": {"The signals were discarded.", true},
	"no such signal":    {noSuchSignalText, false},

	"supplied":            {"The signal was supplied as timely.", true},
	"supplied but paused": {"The signal was supplied as timely. The run reads it when its pause ends.", true},

	"repaired but dead-lettered": {"The run was repaired. It has dead letters, and may not get a slot until it is resumed.", true},
	"intact but dead-lettered":   {"Nothing was changed. The run has dead letters, and may not get a slot until it is resumed.", false},

	"schedule restarted":            {"The schedule was restarted.", true},
	"schedule restarted but paused": {"The schedule was restarted, but starts no runs until it is resumed.", true},
	"schedule not stopped":          {"Nothing was changed. The schedule is not stopped.", false},
	"schedule paused 1":             {"The schedule was paused.", true},
	"schedule paused 0":             {"Nothing was changed. The schedule was already paused.", false},
	"schedule resumed 1":            {"The schedule was resumed.", true},
	"schedule resumed 0":            {"Nothing was changed. The schedule is not paused.", false},
	"schedule resumed":              {"The schedule is due again.", true},

	"overridden":       {"The quota was overridden.", true},
	"override removed": {"The override was removed. The declared quota applies again.", true},
	"no override":      {"Nothing was changed. The quota has no override.", false},
}

// lostSlotsSummary is the summary of a repair after which limits may no longer count the run's slots. Its notice asks the operator to
// repair those limits too.
const lostSlotsSummary = "repaired but slots lost"

type countedNotice struct{ one, many, outcome, whyNone string }

// countedNotices maps the verb of a summary such as "requeued 3" to the parts of its notice.
var countedNotices = map[string]countedNotice{
	"requeued":    {"entry was", "entries were", "requeued for delivery.", "The selected entries are no longer dead letters, or are malformed and can only be discarded."},
	"gave up":     {"entry was", "entries were", "dead-lettered and can be requeued.", "The entry is no longer pending."},
	"discarded":   {"dead letter was", "dead letters were", "discarded.", "The selected entries are no longer dead letters."},
	"retried":     {"retry is", "retries are", "due now.", "The selected work is not waiting for a retry: it is already due, in progress, paused or finished."},
	"interrupted": {"handler was", "handlers were", "interrupted. Unfinished work is retried when its lease expires.", "No handler holds a lease on the selected work."},
	"paused":      {"execution was", "executions were", "paused.", "The execution was already paused."},
	"resumed":     {"execution was", "executions were", "resumed.", "The selected executions are not paused."},
	"repaired":    {"field was", "fields were", "repaired.", "No field needs a repair."},
}

// countedRunNotices overrides entries of countedNotices on the pages of a queue, which speak of runs instead of executions and entries.
var countedRunNotices = map[string]countedNotice{
	"requeued":    {"dead letter was", "dead letters were", "requeued.", "The selected dead letters are gone or malformed."},
	"gave up":     {"run was", "runs were", "dead-lettered and can be resumed.", "The run's work is no longer pending."},
	"discarded":   {"dead letter was", "dead letters were", "discarded.", "The selected dead letters are gone."},
	"interrupted": {"run was", "runs were", "interrupted, and will be retried after a lease expires.", "No selected run is in progress."},
	"paused":      {"run was", "runs were", "paused.", "The run was already paused."},
	"resumed":     {"run was", "runs were", "resumed.", "The selected runs are not paused."},
	"accepted":    {"run's differences were", "runs' differences were", "accepted.", "The selected runs have no differences left."},
}

// outboxSummaryPrefix marks the summary of an action on outbox deliveries. One set of pages can show both a queue and the outbox. Without
// the prefix, the notice for an interrupted delivery would speak of a run.
const outboxSummaryPrefix = "outbox "

// qualifySummary adds a prefix to the summary done if the action has changed a schedule or an outbox delivery. The notice would otherwise
// say that a run was changed.
func (m *monitor) qualifySummary(r *pageRequest, action, done string) string {
	if _, ok := runNotices["schedule "+done]; ok && r.query.Get("page") == "schedules" {
		return "schedule " + done
	}
	if m.runs != nil && strings.Contains(action, "deliver") {
		return outboxSummaryPrefix + done
	}
	return done
}

// noticeFor turns the "done" query parameter into a notice. The notice is empty for values that no action
// produces, so that a crafted link cannot put arbitrary text on the page.
func (m *monitor) noticeFor(done string) notice {
	if n, ok := runNotices[done]; ok && m.runs != nil {
		return n
	}
	if n, ok := pauseNotices[done]; ok {
		return n
	}
	if done == lostSlotsSummary && m.runs != nil {
		command := m.suggestCommand("limits repair", "NAME")
		return notice{"The run was repaired, but its limits may no longer count its slots. Run " + command + " for each of them.", true}
	}
	if strings.HasPrefix(done, outcomesSummaryPrefix) && m.runs != nil {
		return outcomesNotice(done)
	}
	if summary, count, ok := strings.Cut(done, earlierSummarySeparator); ok {
		return withEarlierDeadLetters(m.noticeFor(summary), count)
	}
	done, isAboutOutbox := strings.CutPrefix(done, outboxSummaryPrefix)
	space := strings.LastIndex(done, " ")
	parts, known := countedNotices[done[:max(space, 0)]]
	if forRuns, ok := countedRunNotices[done[:max(space, 0)]]; ok && m.runs != nil && !isAboutOutbox {
		parts = forRuns
		known = true
	}
	count, err := strconv.Atoi(done[space+1:])
	switch {
	case !known || err != nil || count < 0:
		return notice{}
	case count == 0:
		return notice{"Nothing was changed. " + parts.whyNone, false}
	}
	return notice{pluralize(count, parts.one, parts.many) + " " + parts.outcome, true}
}
