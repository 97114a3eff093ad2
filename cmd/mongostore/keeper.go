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

// keeper is one of the two stores, as the commands see it.
type keeper interface {
	stats(ctx context.Context) (stats, error)
	// columns are the head of a table of rows.
	columns() []string
	rows(ctx context.Context, f filter) iter.Seq2[row, error]
	// stuckEntries gives what was tried in vain and waits, the longest first.
	stuckEntries(ctx context.Context) iter.Seq2[entry, error]
	deadEntries(ctx context.Context, s selection) iter.Seq2[entry, error]
	// deadEntry and owedEntry find one by its id. They return a *failure if there is none.
	deadEntry(ctx context.Context, id string) (entry, error)
	owedEntry(ctx context.Context, id string) (entry, error)
	requeue(ctx context.Context, some []entry) (int, error)
	bury(ctx context.Context, e entry, cause error) error
	// finished counts what a purge would delete.
	finished(ctx context.Context, p purging) (int64, error)
	purge(ctx context.Context, p purging) (int64, error)
}

// row is a line of a listing. It encodes as JSON, too.
type row interface{ cells(a *app) []string }

// entry is what is to be delivered, or was given up: an event, a child or a timer of an execution, or a
// delivery of the outbox. The names of its fields are for scripts, and stay as they are.
type entry struct {
	ID        string `json:"id"`
	Kind      string `json:"kind"`                // event, child, timer, delivery, or execution for a handler whose entry is gone
	Execution string `json:"execution,omitempty"` // that owes it
	Target    string `json:"target,omitempty"`    // for whom an event is, the id of a child, the path of a timer
	Handler   string `json:"handler,omitempty"`   // these four are of the outbox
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
	Content      json.RawMessage `json:"content,omitempty"` // the event, or the input of a child

	owed mongostore.Entry
}

// light leaves out what is not needed to name an entry: an event may be large, and there may be many.
func (e entry) light() entry {
	switch owed := e.owed.(type) {
	case mongostore.OutboxEntry:
		owed.Event = nil
		e.owed = owed
	case mongostore.SpawnEntry:
		owed.Input = nil
		e.owed = owed
	}
	e.Error = ""
	return e
}

// fate says in a few words how an entry fares.
func (e entry) fate(a *app) string {
	var words []string
	if e.Target != "" && e.Kind != "timer" { // whose id has the path
		words = append(words, "for "+word(e.Target))
	}
	if e.Attempts > 0 {
		tries := number(e.Attempts, "try", "tries")
		if !e.FailingSince.IsZero() {
			tries += " in " + a.ago(e.FailingSince)
		}
		words = append(words, tries)
	}
	now := a.now()
	switch {
	case !e.BuriedAt.IsZero():
		words = append(words, "given up "+a.ago(e.BuriedAt)+" ago")
	case e.Status == "dead":
		words = append(words, "given up")
	case e.Status == "completed", e.Status == "waiting":
		words = append(words, e.Status)
	case !e.RunningSince.IsZero():
		words = append(words, "still running after "+a.ago(e.RunningSince))
	case e.LeasedUntil.After(now):
		words = append(words, "being tried")
	case e.DueAt.After(now) && e.Attempts > 0:
		words = append(words, "next in "+age(e.DueAt.Sub(now)))
	case e.DueAt.After(now):
		words = append(words, "due in "+age(e.DueAt.Sub(now)))
	case !e.DueAt.IsZero():
		words = append(words, "due since "+a.ago(e.DueAt))
	case e.Attempts > 0:
		words = append(words, "next at once")
	}
	return strings.Join(words, ", ")
}

// print writes an entry on a line, or on two where that is too narrow, and its error on another.
func (e entry) print(a *app) {
	id, between, fate := word(e.ID), "  ", e.fate(a)
	if a.width > 0 && utf8.RuneCountInString(id+between+fate) > a.width {
		between = "\n    "
	}
	a.printf("%s\n", strings.TrimSpace(id+between+fate))
	if e.Error != "" {
		a.printf("    %s\n", a.fit(e.Error, 4))
	}
}

// stats are counts in their order, and since when something is due.
type stats struct {
	counts    []count
	oldestDue time.Time
	at        time.Time // when they were counted, where that is told
}

type count struct {
	name  string
	n     int64
	means string
	see   string // the command that shows them
}

// MarshalJSON gives one object, with a member for each count.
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
