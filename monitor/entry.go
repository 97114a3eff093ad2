package monitor

import (
	"encoding/base64"
	"encoding/json"
	"time"

	"github.com/execstore/mongostore"
)

// entryView is the template data for an event, child or timer.
type entryView struct {
	Execution string
	Kind      string // event, child or timer
	Target    string // the event's target ID, or the child's ID
	Path      string // the timer's path, or the child's root path
	Seq       int64
	FireAt    timeView
	Key       string // identifies the entry in a form
}

func (r *request) newEntryView(e mongostore.Entry) entryView {
	row := entryView{Key: encodeFormKey(e)}
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		row.Execution, row.Kind, row.Target, row.Seq = e.ExecutionID, "event", e.TargetID, e.Seq
	case mongostore.SpawnEntry:
		row.Execution, row.Kind, row.Target, row.Path, row.Seq = e.ParentID, "child", e.ChildID, e.RootPath, e.Seq
	case mongostore.Timer:
		row.Execution, row.Kind, row.Path, row.FireAt = e.ExecutionID, "timer", e.Path, r.viewTime(e.FireAt)
	}
	return row
}

// formKey identifies an entry in a form. It is sent as base64 JSON, because browsers normalize line breaks in
// form values. The field names are part of the compatibility promise.
type formKey struct {
	Kind, ID, Path string
	Seq            int64
	FireAt         time.Time
}

func encodeFormKey(e mongostore.Entry) string {
	var k formKey
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		k = formKey{Kind: "event", ID: e.ExecutionID, Seq: e.Seq}
	case mongostore.SpawnEntry:
		k = formKey{Kind: "child", ID: e.ParentID, Seq: e.Seq}
	case mongostore.Timer:
		k = formKey{Kind: "timer", ID: e.ExecutionID, Path: e.Path, FireAt: e.FireAt}
	}
	text, err := json.Marshal(k)
	if err != nil {
		return "" // FireAt is outside JSON's range of years, so actions cannot address this timer
	}
	return base64.RawURLEncoding.EncodeToString(text)
}

// decodeFormKey returns the entry that text identifies, or nil if text is not a valid key.
func decodeFormKey(text string) mongostore.Entry {
	var k formKey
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
