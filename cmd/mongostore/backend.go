package main

import (
	"context"
	"encoding/json"
	"iter"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/execstore/mongostore"
)

// backend is the interface that the subcommands use for both the execution store and the outbox store.
type backend interface {
	stats(ctx context.Context) (stats, error)
	// columns returns the table header for rows.
	columns() []string
	rows(ctx context.Context, f listFilter) iter.Seq2[row, error]
	// stuckEntries yields the failing and long-running entries, the longest stuck first.
	stuckEntries(ctx context.Context) iter.Seq2[entry, error]
	deadEntries(ctx context.Context, s deadLetterFilter) iter.Seq2[entry, error]
	// findDead and findPending look up an entry by ID. They return a *failure if it does not exist.
	findDead(ctx context.Context, id string) (entry, error)
	findPending(ctx context.Context, id string) (entry, error)
	requeue(ctx context.Context, some []entry) (int, error)
	bury(ctx context.Context, e entry, cause error) error
	countPurgeable(ctx context.Context, p purgeFilter) (int64, error)
	purge(ctx context.Context, p purgeFilter) (int64, error)
}

// row is one line of the output of list. With -json, the value itself is encoded.
type row interface{ cells(a *app) []string }

// entry is a pending or dead-lettered event, child or timer of an execution, or a delivery of the outbox.
// Scripts depend on its JSON field names.
type entry struct {
	ID        string `json:"id"`
	Kind      string `json:"kind"`                // event, child, timer or delivery; execution if a running handler's entry is gone
	Execution string `json:"execution,omitempty"` // ID of the execution that holds the entry
	Target    string `json:"target,omitempty"`    // the event's target ID, the child's ID or the timer's path
	Handler   string `json:"handler,omitempty"`   // Handler, Type, Key and Status are set only for outbox deliveries
	Type      string `json:"type,omitempty"`
	Key       string `json:"key,omitempty"`
	Status    string `json:"status,omitempty"`

	Attempts     int             `json:"attempts"`
	Error        string          `json:"error,omitempty"`
	DueAt        time.Time       `json:"due_at,omitzero"`
	FailingSince time.Time       `json:"failing_since,omitzero"`
	LeasedUntil  time.Time       `json:"leased_until,omitzero"`
	RunningSince time.Time       `json:"running_since,omitzero"`
	BuriedAt     time.Time       `json:"buried_at,omitzero"`
	Content      json.RawMessage `json:"content,omitempty"` // the event, or the child's input

	source mongostore.Entry
}

// withoutPayload returns e without its event, input and error, to save memory in large selections.
func (e entry) withoutPayload() entry {
	switch source := e.source.(type) {
	case mongostore.OutboxEntry:
		source.Event = nil
		e.source = source
	case mongostore.SpawnEntry:
		source.Input = nil
		e.source = source
	}
	e.Error = ""
	return e
}

// summary describes the entry's target, attempts and delivery state in a few words.
func (e entry) summary(a *app) string {
	var words []string
	if e.Target != "" && e.Kind != "timer" { // a timer's ID already contains its path
		words = append(words, "for "+quoteID(e.Target))
	}
	if e.Attempts > 0 {
		attempts := pluralize(e.Attempts, "attempt", "attempts")
		if !e.FailingSince.IsZero() {
			attempts += " in " + a.formatAge(e.FailingSince)
		}
		words = append(words, attempts)
	}
	now := a.now()
	switch {
	case !e.BuriedAt.IsZero():
		words = append(words, "dead-lettered "+a.formatAge(e.BuriedAt)+" ago")
	case e.Status == "dead":
		words = append(words, "dead-lettered")
	case e.Status == "completed", e.Status == "waiting":
		words = append(words, e.Status)
	case !e.RunningSince.IsZero():
		words = append(words, "still running after "+a.formatAge(e.RunningSince))
	case e.LeasedUntil.After(now):
		words = append(words, "in progress")
	case e.DueAt.After(now) && e.Attempts > 0:
		words = append(words, "retry in "+formatDuration(e.DueAt.Sub(now)))
	case e.DueAt.After(now):
		words = append(words, "due in "+formatDuration(e.DueAt.Sub(now)))
	case !e.DueAt.IsZero():
		words = append(words, "due "+a.formatAge(e.DueAt)+" ago")
	case e.Attempts > 0:
		words = append(words, "retry due now")
	}
	return strings.Join(words, ", ")
}

// print writes the entry's ID and summary, on two lines if the terminal is too narrow, followed by its error.
func (e entry) print(a *app) {
	id, separator, summary := quoteID(e.ID), "  ", e.summary(a)
	if a.width > 0 && utf8.RuneCountInString(id+separator+summary) > a.width {
		separator = "\n    "
	}
	a.printf("%s\n", strings.TrimSpace(id+separator+summary))
	if e.Error != "" {
		a.printf("    %s\n", a.fitLine(e.Error, 4))
	}
}

// stats holds a store's counts in display order, and the earliest due time.
type stats struct {
	counts    []statCount
	oldestDue time.Time
	at        time.Time // time of the sample; set only by watch -json
}

type statCount struct {
	name        string
	n           int64
	description string
	listArgs    string // arguments of the mongostore command that lists the counted items
}

// MarshalJSON encodes the stats as one object with a field per count.
func (s stats) MarshalJSON() ([]byte, error) {
	object := map[string]any{}
	for _, c := range s.counts {
		object[c.name] = c.n
	}
	for name, t := range map[string]time.Time{"oldest_due": s.oldestDue, "at": s.at} {
		if !t.IsZero() {
			object[name] = t
		}
	}
	return json.Marshal(object)
}
