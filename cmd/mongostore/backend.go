package main

import (
	"cmp"
	"context"
	"encoding/json"
	"iter"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// backend is the interface that the subcommands use for both the execution store and the outbox store.
type backend interface {
	readStats(ctx context.Context) (storeStats, error)
	OldestFailure(ctx context.Context) (admin.Failure, error)
	// listColumns returns the column headings of the table that the list subcommand prints.
	listColumns() []string
	listRows(ctx context.Context, f listFilter) iter.Seq2[listRow, error]
	// stuckEntries yields the entries whose handler is failing or long-running, the longest stuck first.
	stuckEntries(ctx context.Context) iter.Seq2[pendingOrDeadEntry, error]
	deadLetters(ctx context.Context, s deadLetterFilter) iter.Seq2[pendingOrDeadEntry, error]
	// findDeadLetter and findPendingEntry look up an entry by ID. If there is none, they return an *exitError. If an outbox delivery has the
	// ID but the wrong status, they return that delivery along with the error.
	findDeadLetter(ctx context.Context, id string) (pendingOrDeadEntry, error)
	findPendingEntry(ctx context.Context, id string) (pendingOrDeadEntry, error)
	// earlierDeadLetters returns the dead letters that must be requeued with the selected ones to keep the order.
	earlierDeadLetters(ctx context.Context, selected []pendingOrDeadEntry) ([]pendingOrDeadEntry, error)
	requeue(ctx context.Context, some []pendingOrDeadEntry) (int, error)
	discard(ctx context.Context, some []pendingOrDeadEntry) (int, error)
	// explainMissingEntry improves the error of a lookup if id names an execution or an event instead of an entry.
	explainMissingEntry(ctx context.Context, id string, notFound error) error
	// retryNow returns the change that ends the backoff of a stuck entry.
	retryNow(e pendingOrDeadEntry) itemChange
	// inProgress returns the leased work, oldest first. complete is false if there may be more.
	inProgress(ctx context.Context) (all []pendingOrDeadEntry, complete bool, err error)
	moveToDeadLetters(ctx context.Context, e pendingOrDeadEntry, cause error) error
	countPurgeable(ctx context.Context, p purgeFilter) (int64, error)
	purge(ctx context.Context, p purgeFilter) (int64, error)
}

// listRow is one line of the list subcommand's output. With -json, the row itself is encoded as JSON.
type listRow interface{ tableCells(a *app) []string }

// pendingOrDeadEntry is a pending or dead-lettered unit of work, as the command prints it. It is an outbox delivery, or an
// execution's event, timer or request for a child. Scripts depend on its JSON field names.
type pendingOrDeadEntry struct {
	ID        string `json:"id"`
	Kind      string `json:"kind"`                // "event", "child", "timer", "delivery", "run" (a retrying one) or "execution"
	Execution string `json:"execution,omitempty"` // ID of the execution that holds the entry
	Target    string `json:"target,omitempty"`    // the ID of the event's recipient, the ID of the child, or the timer's name within its execution
	Handler   string `json:"handler,omitempty"`   // Handler, Type and Key are set only for outbox deliveries
	Type      string `json:"type,omitempty"`
	Key       string `json:"key,omitempty"`
	Status    string `json:"status,omitempty"`  // of a delivery or a run
	Call      string `json:"call,omitempty"`    // set only for a run: its failing call; Target has all its pending calls
	Failing   *bool  `json:"failing,omitempty"` // set only for a run: whether it counts in flow.Stats.Failing

	Attempts     int             `json:"attempts"`
	Error        string          `json:"error,omitempty"`
	DueAt        time.Time       `json:"due_at,omitzero"`
	FailingSince time.Time       `json:"failing_since,omitzero"`
	LeasedUntil  time.Time       `json:"leased_until,omitzero"`
	RunningSince time.Time       `json:"running_since,omitzero"`
	ClaimedAt    time.Time       `json:"claimed_at,omitzero"` // set only by stats -running
	PausedAt     time.Time       `json:"paused_at,omitzero"`  // when the execution was paused
	BuriedAt     time.Time       `json:"buried_at,omitzero"`
	Content      json.RawMessage `json:"content,omitempty"` // the event's payload, or the child execution's input

	storeEntry mongostore.Entry
	position   int64 // the sort key for delivery order: the sequence number, or a timer's fire time

	runCondition runquery.Condition // set only for a run
	difference   causes.Difference  // set only for a blocked run whose error names a remedy
}

// sortInDeliveryOrder puts the entries of each execution, and the deliveries of each key, in the order in which they are delivered. A relay
// delivers children, then events, then timers. That is also their alphabetical order, so the function can compare Kind as a string.
func sortInDeliveryOrder(entries []pendingOrDeadEntry) {
	slices.SortStableFunc(entries, func(a, b pendingOrDeadEntry) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Handler, b.Handler), cmp.Compare(a.Key, b.Key),
			cmp.Compare(a.position, b.position))
	})
}

// withoutPayload drops the entry's payload and error text, to save memory when many entries are requeued.
func (e pendingOrDeadEntry) withoutPayload() pendingOrDeadEntry {
	switch source := e.storeEntry.(type) {
	case mongostore.OutboxEntry:
		source.Event = nil
		e.storeEntry = source
	case mongostore.SpawnEntry:
		source.Input = nil
		e.storeEntry = source
	}
	e.Error = ""
	return e
}

// statusSummary describes the entry's target, attempts and delivery state in a few words.
func (e pendingOrDeadEntry) statusSummary(a *app) string {
	var words []string
	switch {
	case e.Kind == "run" && e.Call == runformat.BlockedCall:
		words = append(words, "blocked")
	case e.Kind == "run":
		words = append(words, "retrying at "+shellQuoteID(e.Call))
	case e.Target != "" && e.Kind != "timer": // a timer's Target is its name, which the printed ID already contains
		words = append(words, "for "+shellQuoteID(e.Target))
	}
	if e.Attempts > 0 {
		attempts := pluralize(e.Attempts, "attempt", "attempts")
		if !e.FailingSince.IsZero() {
			attempts += " in " + a.formatAge(e.FailingSince)
		}
		words = append(words, attempts)
	}
	if state := e.deliveryState(a); state != "" {
		words = append(words, state)
	}
	if !e.PausedAt.IsZero() {
		words = append(words, "paused for "+a.formatAge(e.PausedAt))
	}
	return strings.Join(words, ", ")
}

func (e pendingOrDeadEntry) deliveryState(a *app) string {
	switch now := a.now(); {
	case !e.BuriedAt.IsZero():
		return "dead-lettered " + a.formatAge(e.BuriedAt) + " ago"
	case e.Status == "dead":
		return "dead-lettered"
	case e.Status == "completed", e.Status == "waiting":
		return e.Status
	case !e.ClaimedAt.IsZero():
		return "in progress for " + a.formatAge(e.ClaimedAt)
	case !e.RunningSince.IsZero():
		return "still running after " + a.formatAge(e.RunningSince)
	case e.LeasedUntil.After(now):
		return "in progress"
	case !e.PausedAt.IsZero():
		return ""
	case e.Status == runformat.Running:
		return "retry due or in progress"
	case e.Status == runformat.Waiting:
		return "waiting to retry"
	case e.DueAt.After(now) && e.Attempts > 0:
		return "retry in " + formatDuration(e.DueAt.Sub(now))
	case e.DueAt.After(now):
		return "due in " + formatDuration(e.DueAt.Sub(now))
	case !e.DueAt.IsZero():
		return "due " + a.formatAge(e.DueAt) + " ago"
	case e.Attempts > 0:
		return "retry due now"
	}
	return ""
}

// print writes the entry's ID and summary, on two lines if the terminal is too narrow, followed by its error.
func (e pendingOrDeadEntry) print(a *app) {
	id := shellQuoteID(e.ID)
	separator := "  "
	summary := e.statusSummary(a)
	if a.terminalColumns > 0 && utf8.RuneCountInString(id+separator+summary) > a.terminalColumns {
		separator = "\n    "
	}
	a.printf("%s\n", strings.TrimSpace(id+separator+summary))
	if e.Error != "" {
		a.printf("    %s\n", a.fitToTerminalWidth(e.Error, 4))
	}
}

// storeStats holds a store's counts in display order, and the earliest time at which an entry is due.
type storeStats struct {
	counts      []namedStatistic
	oldestDueAt time.Time
	sampledAt   time.Time // set only for the JSON output of the watch subcommand
}

type namedStatistic struct {
	name             string
	value            int64
	description      string
	suggestedCommand string // printed if value is not zero
}

// MarshalJSON encodes the stats as one object with a field per count.
func (s storeStats) MarshalJSON() ([]byte, error) {
	object := map[string]any{}
	for _, c := range s.counts {
		object[c.name] = c.value
	}
	for name, t := range map[string]time.Time{"oldest_due": s.oldestDueAt, "at": s.sampledAt} {
		if !t.IsZero() {
			object[name] = t
		}
	}
	return json.Marshal(object)
}
