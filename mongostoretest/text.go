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
)

// How failures show what is stored.

// jsonText writes a value as people read it: a text without quotes, unless it would read as another value, and
// an ObjectID or a time as a text.
func jsonText(v any) string {
	if typed, is := v.(map[string]any); is && len(typed) == 1 {
		v = cmp.Or(typed["$oid"], typed["$date"], v)
	}
	if text, is := v.(string); is && text != "" && !json.Valid([]byte(text)) {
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

func jsonOf(v any) string {
	text, err := json.Marshal(v)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// ofJSON reads JSON with its numbers as they are written. What is none stays text.
func ofJSON(text []byte) (v any) {
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	if err := d.Decode(&v); err != nil {
		return fmt.Sprintf("%q", text)
	}
	return v
}

func ofBSON(doc bson.Raw) any {
	text, err := bson.MarshalExtJSON(doc, false, false)
	if err != nil {
		return doc.String()
	}
	return ofJSON(text)
}

func timeText(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05.999999") }

// entryText is an entry in one line.
func entryText(e mongostore.Entry) string {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		return entryName(e) + ": " + eventText(e)
	case mongostore.SpawnEntry:
		return entryName(e) + ": " + jsonText(ofBSON(e.Input))
	case mongostore.Timer:
		return entryName(e) + " at " + timeText(e.FireAt)
	}
	return entryName(e)
}

// entryName tells an entry from the others of its execution.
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

func eventText(e mongostore.OutboxEntry) string {
	return jsonText(ofJSON(e.Event)) + target(e.TargetID)
}

func statusText(status string) string { return cmp.Or(status, `""`) }

// inLine keeps an error of several lines in one.
func inLine(text string) string { return strings.ReplaceAll(text, "\n", "; ") }

func target(id string) string {
	if id == "" {
		return ""
	}
	return " for " + id
}

// executionText is a whole execution, a line each for what it owes.
func executionText(in *mongostore.Inspection) string {
	var b strings.Builder
	s := in.Summary
	fmt.Fprintf(&b, "%s has status %s, version %d", s.ID, statusText(s.Status), s.Version)
	if s.ActivePath != "" {
		fmt.Fprintf(&b, ", at %s", s.ActivePath)
	}
	var snapshot bytes.Buffer
	if json.Indent(&snapshot, in.Data, "  ", "  ") == nil {
		fmt.Fprintf(&b, "\n  %s", &snapshot)
	}
	for _, e := range owedBy(in) {
		fmt.Fprintf(&b, "\n  owes %s", entryText(e))
	}
	if s := in.Stuck; s != nil {
		fmt.Fprintf(&b, "\n  %s", stuckText(s))
	}
	if !in.LeasedUntil.IsZero() {
		fmt.Fprintf(&b, "\n  is leased to a worker until %s", timeText(in.LeasedUntil))
	}
	for _, dead := range in.Dead {
		fmt.Fprintf(&b, "\n  has given up %s", deadText(dead))
	}
	return b.String()
}

func stuckText(s *mongostore.Stuck) string {
	if !s.RunningSince.IsZero() {
		return "a handler has been running since " + timeText(s.RunningSince)
	}
	text := fmt.Sprintf("%s was tried %s", entryName(s.Entry), times(s.Attempts))
	if !s.RetryAt.IsZero() {
		text += ", next at " + timeText(s.RetryAt)
	}
	return text + ": " + cmp.Or(inLine(s.LastError), "no worker came back with an answer")
}

func deadText(dead mongostore.DeadLetter) string {
	return fmt.Sprintf("%s, after %d attempts: %s", entryText(dead.Entry), dead.Attempts, inLine(dead.Cause))
}

// owedBy gives what an execution owes, in the order of delivery.
func owedBy(in *mongostore.Inspection) (all []mongostore.Entry) {
	for _, e := range in.Spawns {
		all = append(all, e)
	}
	for _, e := range in.Outbox {
		all = append(all, e)
	}
	for _, e := range in.Timers {
		all = append(all, e)
	}
	return all
}

func ownerOf(e mongostore.Entry) string {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		return e.ExecutionID
	case mongostore.SpawnEntry:
		return e.ParentID
	case mongostore.Timer:
		return e.ExecutionID
	}
	return ""
}

func times(n int) string {
	if n == 1 {
		return "once"
	}
	return fmt.Sprintf("%d times", n)
}
