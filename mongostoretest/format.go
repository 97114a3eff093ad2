package mongostoretest

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/codec"
)

// This file formats stored data for failure messages.

// formatValue formats v as JSON, except that strings, ObjectIDs and dates appear without quotes. A string
// keeps its quotes if it would be ambiguous without them.
func formatValue(v any) string {
	if typed, ok := v.(map[string]any); ok && len(typed) == 1 {
		v = cmp.Or(typed["$oid"], typed["$date"], v)
	}
	if text, ok := v.(string); ok && text != "" && !json.Valid([]byte(text)) {
		return text
	}
	var b strings.Builder
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	if err := e.Encode(v); err != nil {
		return fmt.Sprint(v)
	}
	return strings.TrimSuffix(b.String(), "\n")
}

func jsonOrErrorText(v any) string {
	text, err := codec.EncodeJSONUnchecked(v)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// parseJSON decodes text, keeping numbers as json.Number. If text is not valid JSON, parseJSON returns the
// text as a quoted string.
func parseJSON(text []byte) (v any) {
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	if err := d.Decode(&v); err != nil {
		return fmt.Sprintf("%q", text)
	}
	return v
}

func parseBSON(doc bson.Raw) any {
	text, err := bson.MarshalExtJSON(doc, false, false)
	if err != nil {
		return doc.String()
	}
	return parseJSON(text)
}

func formatTime(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05.999999") }

// formatEntry returns the name and content of an event, spawn or timer on one line.
func formatEntry(e mongostore.Entry) string {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		return entryName(e) + ": " + formatEvent(e)
	case mongostore.SpawnEntry:
		return entryName(e) + ": " + formatValue(parseBSON(e.Input))
	case mongostore.Timer:
		return entryName(e) + " at " + formatTime(e.FireAt)
	}
	return entryName(e)
}

// entryName returns a label such as "event 3" or "timer late", which is unique within an execution.
func entryName(e mongostore.Entry) string {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		return fmt.Sprintf("event %d", e.Seq)
	case mongostore.SpawnEntry:
		return "child " + e.ChildID
	case mongostore.Timer:
		return "timer " + e.Path
	}
	return e.EntryID()
}

func formatEvent(e mongostore.OutboxEntry) string {
	return formatValue(parseJSON(e.Event)) + formatTarget(e.TargetID)
}

func formatStatus(status string) string { return cmp.Or(status, `""`) }

func joinLines(text string) string { return strings.ReplaceAll(text, "\n", "; ") }

func formatTarget(id string) string {
	if id == "" {
		return ""
	}
	return " for " + id
}

// formatExecution returns an execution's status, snapshot, pending entries, lease and dead letters.
func formatExecution(inspection *mongostore.Inspection) string {
	var b strings.Builder
	s := inspection.Summary
	fmt.Fprintf(&b, "%s has status %s, version %d", s.ID, formatStatus(s.Status), s.Version)
	if s.ActivePath != "" {
		fmt.Fprintf(&b, ", at %s", s.ActivePath)
	}
	if snapshot, ok := codec.IndentJSON(inspection.Data, "  "); ok {
		fmt.Fprintf(&b, "\n  %s", snapshot)
	}
	for _, e := range admin.PendingEntries(inspection) {
		fmt.Fprintf(&b, "\n  pending %s", formatEntry(e))
	}
	if s := inspection.Stuck; s != nil {
		fmt.Fprintf(&b, "\n  %s", formatStuckReason(s))
	}
	if !inspection.LeasedUntil.IsZero() {
		fmt.Fprintf(&b, "\n  leased to a worker until %s", formatTime(inspection.LeasedUntil))
	}
	for _, dead := range inspection.Dead {
		fmt.Fprintf(&b, "\n  dead-lettered %s", formatDeadLetter(dead))
	}
	return b.String()
}

func formatStuckReason(s *mongostore.Stuck) string {
	if !s.RunningSince.IsZero() {
		return "a handler has been running since " + formatTime(s.RunningSince)
	}
	text := fmt.Sprintf("%s was tried %s", entryName(s.Entry), formatAttemptCount(s.Attempts))
	if !s.RetryAt.IsZero() {
		text += ", next at " + formatTime(s.RetryAt)
	}
	return text + ": " + cmp.Or(joinLines(s.LastError), "no worker reported a result")
}

func formatDeadLetter(dead mongostore.DeadLetter) string {
	return fmt.Sprintf("%s, after %d attempts: %s", formatEntry(dead.Entry), dead.Attempts, joinLines(dead.Cause))
}

func formatAttemptCount(n int) string {
	if n == 1 {
		return "once"
	}
	return fmt.Sprintf("%d times", n)
}
