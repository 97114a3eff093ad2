package monitor

import (
	"encoding/base64"
	"encoding/json"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// entryView is the template data for an entry: an execution's event, child spawn or timer.
type entryView struct {
	Execution string
	Kind      string // event, child or timer
	Target    string // the event's target ID, or the child's ID
	Path      string // for a timer, its name within the execution; for a spawn, the workflow node at which the child starts
	FireAt    timeView
	Preview   string // the start of the payload
	EntryID   string // in the form that the mongostore command accepts
	Key       string // identifies the entry in an HTML form

	CancelsChildren bool // the entry is the event that cancels the children of a terminated run
}

func (m *monitor) newEntryView(r *pageRequest, e mongostore.Entry) entryView {
	row := entryView{Execution: admin.ExecutionIDOf(e), EntryID: e.EntryID(), Key: encodeEntryIdentityForForm(e)}
	row.CancelsChildren = admin.CancelsChildren(e)
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		row.Kind = "event"
		row.Target = e.TargetID
		row.Preview = m.previewPayload(r, Emitted, e.ExecutionID, e.Event)
	case mongostore.SpawnEntry:
		row.Kind = "child"
		row.Target = e.ChildID
		row.Path = e.RootPath
		if e.Input != nil { // the stored input may be damaged
			row.Preview = m.previewPayload(r, Input, e.ParentID, toExtendedJSON(e.Input))
		}
	case mongostore.Timer:
		row.Kind = "timer"
		row.Path = e.Path
		row.FireAt = r.newTimeView(e.FireAt)
	}
	return row
}

// entryIdentityInForm identifies an event, child spawn or timer in an HTML form. It is sent as base64 JSON, because
// browsers would alter line breaks in a plain ID. Keep the field names stable, because a page may be loaded before a deploy.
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

// decodeEntryFormKeys reverses encodeEntryIdentityForForm for each key.
func decodeEntryFormKeys(keys []string) (entries []mongostore.Entry, _ error) {
	for _, key := range keys {
		var k entryIdentityInForm
		raw, err := base64.RawURLEncoding.DecodeString(key)
		switch isValid := err == nil && json.Unmarshal(raw, &k) == nil; {
		case isValid && k.Kind == "event":
			entries = append(entries, mongostore.OutboxEntry{ExecutionID: k.ID, Seq: k.Seq})
		case isValid && k.Kind == "child":
			entries = append(entries, mongostore.SpawnEntry{ParentID: k.ID, Seq: k.Seq})
		case isValid && k.Kind == "timer":
			entries = append(entries, mongostore.Timer{ExecutionID: k.ID, Path: k.Path, FireAt: k.FireAt})
		default:
			return nil, invalidFormError("The form contains an invalid entry key.")
		}
	}
	return entries, nil
}
