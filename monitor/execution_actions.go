package monitor

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

func (m *monitor) requeueEntries(r *pageRequest, selected []string) (string, error) {
	entries, err := decodeEntryFormKeys(selected)
	if err != nil {
		return "", err
	}
	earlier, err := m.executionStore.EarlierDeadLetters(r.ctx, entries)
	if err != nil {
		return "", err
	}
	n, err := m.executionStore.Requeue(r.ctx, append(entries, earlier...)...)
	return requeueSummary(n, len(earlier)), err
}

func (m *monitor) deadLetterEntries(r *pageRequest, selected []string) (string, error) {
	entries, err := decodeEntryFormKeys(selected)
	if err != nil {
		return "", err
	}
	count := 0
	for _, e := range entries {
		wasPending, err := m.deadLetterEntry(r.ctx, e)
		if err != nil {
			return "", err
		}
		if wasPending {
			count++
		}
	}
	return fmt.Sprintf("gave up %d", count), nil
}

// deadLetterEntry buries an entry, and reports whether it was still pending. It reads the execution first, because Bury neither keeps the
// handler's last error nor reports whether the entry was pending.
func (m *monitor) deadLetterEntry(ctx context.Context, e mongostore.Entry) (wasPending bool, err error) {
	stored, err := m.executionStore.Inspect(ctx, admin.ExecutionIDOf(e))
	if errors.Is(err, mongostore.ErrNotFound) {
		return false, nil
	}
	if err != nil || !containsEntry(admin.PendingEntries(stored), e.EntryID()) {
		return false, err
	}
	lastError := ""
	if s := stored.Stuck; s != nil && s.Entry.EntryID() == e.EntryID() {
		lastError = s.LastError
		e = withAttempt(e, s.Attempts)
	}
	return true, m.executionStore.Bury(ctx, e, admin.ManualCause(givenUp, lastError))
}

func containsEntry(entries []mongostore.Entry, entryID string) bool {
	return slices.ContainsFunc(entries, func(e mongostore.Entry) bool { return e.EntryID() == entryID })
}

// withAttempt sets the number of attempts that Bury stores.
func withAttempt(e mongostore.Entry, attempt int) mongostore.Entry {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		e.Attempt = attempt
		return e
	case mongostore.SpawnEntry:
		e.Attempt = attempt
		return e
	case mongostore.Timer:
		e.Attempt = attempt
		return e
	}
	return e
}

// givenUp is the start of the cause that is stored when an operator dead-letters an entry or a delivery.
const givenUp = "given up by an operator"

func (m *monitor) describeDiscardEntries(r *pageRequest, selected []string) (*confirmationPage, error) {
	letters, err := m.readLettersToDiscard(r, selected)
	if err != nil {
		return nil, err
	}
	page := newDiscardConfirmation(len(letters))
	page.DeadLetters.Rows = m.newDeadLetterTable(r, letters).Rows
	for _, row := range page.DeadLetters.Rows {
		page.Selected = append(page.Selected, row.Key)
	}
	return page, nil
}

func newDiscardConfirmation(count int) *confirmationPage {
	if count == 0 {
		return &confirmationPage{Question: "Nothing to discard", Consequence: countedNotices["discarded"].whyNone}
	}
	letters := pluralize(count, "dead letter", "dead letters")
	return &confirmationPage{
		Question: "Discard " + letters + "?", Button: "Discard " + letters,
		Consequence: "A discarded dead letter is never delivered, and cannot be requeued.",
	}
}

func (m *monitor) discardEntries(r *pageRequest, selected []string) (string, error) {
	letters, err := m.readLettersToDiscard(r, selected)
	if err != nil {
		return "", err
	}
	var entries []mongostore.Entry
	for _, l := range letters {
		entries = append(entries, l.Entry)
	}
	n, err := m.executionStore.Discard(r.ctx, entries...)
	return fmt.Sprintf("discarded %d", n), err
}

// readLettersToDiscard returns the selected entries that are still dead letters. It returns an error if discarding one of them would make a
// workflow run wait forever.
func (m *monitor) readLettersToDiscard(r *pageRequest, selected []string) (letters []mongostore.DeadLetter, err error) {
	entries, err := decodeEntryFormKeys(selected)
	if err != nil {
		return nil, err
	}
	var executions []string
	for _, e := range entries {
		executions = append(executions, admin.ExecutionIDOf(e))
	}
	for _, id := range slices.Compact(slices.Sorted(slices.Values(executions))) {
		stored, err := m.executionStore.Inspect(r.ctx, id)
		if errors.Is(err, mongostore.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		chosen := slices.DeleteFunc(stored.Dead, func(l mongostore.DeadLetter) bool { return !containsEntry(entries, l.Entry.EntryID()) })
		if m.runs != nil && len(chosen) > 0 {
			if err := m.checkNoRunIsStranded(r.ctx, stored); err != nil {
				return nil, err
			}
		}
		letters = append(letters, chosen...)
	}
	return letters, nil
}

// changeExecutions returns an action that calls change for each selected execution, and counts those that changed. If several are selected,
// it skips any that was deleted since the list was shown, so that the others are still changed.
func changeExecutions(verb string, change func(*admin.Executions, context.Context, string) (bool, error)) performFunc {
	return func(m *monitor, r *pageRequest, selected []string) (string, error) {
		count := 0
		for _, id := range selectedIDs(selected) {
			changed, err := change(m.executionStore, r.ctx, id)
			if err != nil && (len(selected) == 1 || !errors.Is(err, mongostore.ErrNotFound)) {
				return "", err
			}
			if changed {
				count++
			}
		}
		return fmt.Sprintf("%s %d", verb, count), nil
	}
}

var errOneExecutionExpected = invalidFormError("The form must name exactly one execution.")

func (m *monitor) describeRepair(r *pageRequest, selected []string) (*confirmationPage, error) {
	if len(selected) != 1 {
		return nil, errOneExecutionExpected
	}
	stored, err := m.executionStore.Inspect(r.ctx, unescapeFilterValue(selected[0]))
	if err != nil {
		return nil, err
	}
	page := &confirmationPage{
		Question: "Repair “" + escapeAndTruncateLine(stored.Summary.ID) + "”?", Button: "Repair", Selected: selected,
		Consequence: "Malformed entries become dead letters, and derived fields are recomputed. Other fields lose their damaged parts; if those are processed event IDs, repeats of these events are no longer recognized. The state is not changed.",
	}
	if stored.Summary.Err != nil {
		page.Detail = stored.Summary.Err.Error()
	}
	return page, nil
}

func (m *monitor) repairExecution(r *pageRequest, selected []string) (string, error) {
	if len(selected) != 1 {
		return "", errOneExecutionExpected
	}
	id := unescapeFilterValue(selected[0])
	fields, err := m.executionStore.Repair(r.ctx, id)
	var tickets runquery.TicketRepair
	if err == nil && m.runs != nil && m.runs.err == nil {
		tickets, err = m.runs.queries.RestoreTickets(r.ctx, runquery.ControlOf(m.runs.engine), id, len(fields) > 0)
		if tickets.Commits {
			fields = append(fields, "tickets")
		}
	}
	if errors.Is(err, mongostore.ErrDamaged) {
		text := "The execution's state is unreadable, and a repair never changes it. Restore the document from a backup, " +
			"or remove it with " + m.suggestCommand("delete", "ID") + "."
		if len(fields) > 0 {
			text += " These fields were repaired: " + strings.Join(fields, ", ") + "."
		}
		return "", &pageError{Code: http.StatusConflict, Title: "Cannot repair the state", Text: text, Detail: err.Error()}
	}
	switch {
	case len(tickets.LimitsToRepair) > 0:
		return lostSlotsSummary, nil
	case tickets.NeedsResume && len(fields) > 0:
		return "repaired but dead-lettered", nil
	case tickets.NeedsResume:
		return "intact but dead-lettered", nil
	}
	return fmt.Sprintf("repaired %d", len(fields)), err
}
