package monitor

import (
	"encoding/base64"
	"encoding/json"
	"time"

	"github.com/execstore/mongostore"
)

// entryView is the template data for an entry: an execution's event, child spawn or timer.
type entryView struct {
	Execution string
	Kind      string // event, child or timer
	Target    string // the event's target ID, or the child's ID
	Path      string // for a timer, its name within the execution; for a spawn, the workflow node at which the child starts
	Seq       int64
	FireAt    timeView
	Key       string // identifies the entry in an HTML form
}

func (r *pageRequest) newEntryView(e mongostore.Entry) entryView {
	row := entryView{Key: encodeEntryIdentityForForm(e)}
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		row.Execution, row.Kind, row.Target, row.Seq = e.ExecutionID, "event", e.TargetID, e.Seq
	case mongostore.SpawnEntry:
		row.Execution, row.Kind, row.Target, row.Path, row.Seq = e.ParentID, "child", e.ChildID, e.RootPath, e.Seq
	case mongostore.Timer:
		row.Execution, row.Kind, row.Path, row.FireAt = e.ExecutionID, "timer", e.Path, r.newTimeView(e.FireAt)
	}
	return row
}

// entryIdentityInForm identifies an event, child spawn or timer in an HTML form. It is sent as base64 JSON, because
// browsers would alter line breaks in a plain ID. The field names must stay stable across releases.
type entryIdentityInForm struct {
	Kind, ID, Path string
	Seq            int64
	FireAt         time.Time
}

func encodeEntryIdentityForForm(e mongostore.Entry) string {
	var k entryIdentityInForm
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		k = entryIdentityInForm{Kind: "event", ID: e.ExecutionID, Seq: e.Seq}
	case mongostore.SpawnEntry:
		k = entryIdentityInForm{Kind: "child", ID: e.ParentID, Seq: e.Seq}
	case mongostore.Timer:
		k = entryIdentityInForm{Kind: "timer", ID: e.ExecutionID, Path: e.Path, FireAt: e.FireAt}
	}
	text, err := json.Marshal(k)
	if err != nil {
		return "" // a timer's year is out of range for JSON; the page's buttons cannot act on that timer
	}
	return base64.RawURLEncoding.EncodeToString(text)
}

// decodeEntryIdentityFromForm returns the entry that text identifies, or nil if text is not a valid key.
func decodeEntryIdentityFromForm(text string) mongostore.Entry {
	var k entryIdentityInForm
	raw, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil || json.Unmarshal(raw, &k) != nil {
		return nil
	}
	switch k.Kind {
	case "event":
		return mongostore.OutboxEntry{ExecutionID: k.ID, Seq: k.Seq}
	case "child":
		return mongostore.SpawnEntry{ParentID: k.ID, Seq: k.Seq}
	case "timer":
		return mongostore.Timer{ExecutionID: k.ID, Path: k.Path, FireAt: k.FireAt}
	}
	return nil
}
