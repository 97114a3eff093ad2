package mongostore

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/jsonmerge"
	"github.com/execstore/mongostore/internal/mongox"
)

// Header is what the store knows of an execution. Embed it by value in a struct of
// yours, and a pointer to that struct is an Execution:
//
//	type Order struct {
//		mongostore.Header
//		Total int `json:"total"`
//	}
//
// Its JSON stays flat. A copy of a loaded value commits like the original, and so does a
// value that was decoded from elsewhere. The latter lacks what Load remembered, so its
// commit may need one more round trip. A value belongs to one goroutine at a time.
type Header struct {
	// ID names the execution: not empty, UTF-8, without NUL.
	ID string `json:"id" bson:"id"`
	// DefinitionID names the workflow or machine that the execution runs; may be empty.
	DefinitionID string `json:"definition_id" bson:"definition_id"`
	// ParentID is the execution that spawned this one; empty for a root.
	ParentID string `json:"parent_id,omitempty" bson:"parent_id,omitempty"`
	// Status is any text your program chooses. One that is listed in
	// Config.FinishedStatuses means that the execution is finished.
	Status string `json:"status" bson:"status"`
	// Outcome is any text your program chooses for how the execution ended; may be empty.
	Outcome string `json:"outcome,omitempty" bson:"outcome,omitempty"`
	// ActivePath is the node where the execution stands; may be empty.
	ActivePath string `json:"active_path,omitempty" bson:"active_path,omitempty"`
	// Version counts commits. 0 has never been stored; only Commit and Load move it.
	Version int64 `json:"version" bson:"version"`

	known known
}

// ExecutionHeader gives the Header itself, so that engines and fakes can work on
// any Execution.
func (h *Header) ExecutionHeader() *Header { return h }

// Execution is a pointer to a struct that embeds Header by value, directly or
// through other structs. One goroutine at a time may use it.
type Execution interface{ ExecutionHeader() *Header }

var (
	headerType   = reflect.TypeFor[Header]()
	checkedTypes sync.Map // reflect.Type -> error or nil
)

// headerOf gives the header of exe, if exe can be committed and loaded.
// Returns ErrInvalid if not.
func headerOf(exe Execution) (*Header, error) {
	if exe == nil {
		return nil, invalid("Execution", "is nil")
	}
	v := reflect.ValueOf(exe)
	t := v.Type()
	result, known := checkedTypes.Load(t)
	if !known {
		result, _ = checkedTypes.LoadOrStore(t, codec.EmbeddingProblem(t, headerType))
	}
	if problem := result.(string); problem != "" {
		return nil, invalid("Execution", problem)
	}
	if v.IsNil() {
		return nil, invalid("Execution", "is a nil "+t.String())
	}
	h := exe.ExecutionHeader()
	if h == nil {
		return nil, invalid("Execution", t.String()+" has an ExecutionHeader of its own that returns nil")
	}
	return h, nil
}

// known is what a Header remembers of its document between Load and Commit. It is plain data, so
// that a copy of the value remembers the same and shares nothing that changes. It counts only while
// the id and the version are the Header's.
type known struct {
	document.Known
	id   string
	open *openTry  // commits that are not known to have landed, the newest first
	kept *keptText // the snapshot as it stands there; nil: not known
}

// base gives what h remembers of its document. Of a value that was decoded from elsewhere that is
// nothing, not even its version.
func (h *Header) base() document.Known {
	switch {
	case h.Version == 0:
		return document.Known{}
	case h.known.Version != h.Version || h.known.id != h.ID:
		return document.Known{Labels: document.UnknownLabels, TraceNext: document.UnknownTrace}
	}
	return h.known.Known
}

// landed moves the version in memory and remembers what stands in the document with the commit.
func (h *Header) landed(a *attempt) {
	h.Version = a.Old + 1
	h.known = known{Known: a.Landed(), id: h.ID}
	if a.Text {
		h.known.kept = &keptText{a.Data}
	}
}

// openTry is a commit that ended without an answer. The list is never changed, only a new head is
// put on it, so that copies of a Header may share it.
type openTry struct {
	attempt attempt
	digest  [32]byte
	older   *openTry
}

// openTries gives the commits that are open for the current version.
func (h *Header) openTries() *openTry {
	if h.known.open == nil || h.known.open.attempt.Old != h.Version || h.known.open.attempt.ID != h.ID {
		return nil
	}
	return h.known.open
}

// remember puts an attempt that is open at the head of the tries, as it is at this moment.
func (h *Header) remember(a *attempt) {
	older := h.openTries().without(a.Mark)
	h.known.open = &openTry{attempt: *a, digest: digest(a.Contents), older: older}
}

// forget takes an attempt out of the tries: it is known that it was not applied.
func (h *Header) forget(a *attempt) { h.known.open = h.openTries().without(a.Mark) }

// without is the list less one try.
func (o *openTry) without(id document.CommitID) *openTry {
	switch {
	case o == nil:
		return nil
	case o.attempt.Mark == id:
		return o.older
	}
	return &openTry{attempt: o.attempt, digest: o.digest, older: o.older.without(id)}
}

// has reports whether id is one of the tried ones.
func (o *openTry) has(id document.CommitID) bool {
	for ; o != nil; o = o.older {
		if o.attempt.Mark == id {
			return true
		}
	}
	return false
}

// find gives the try with the same contents.
func (o *openTry) find(digest [32]byte) *openTry {
	for ; o != nil; o = o.older {
		if o.digest == digest {
			return o
		}
	}
	return nil
}

// Labeled is an Execution that can be listed by fields of its own, such as who has to act next:
//
//	func (c *Claim) ExecutionLabels() map[string]string {
//		return map[string]string{"assignee": c.Assignee}
//	}
//
// ListOptions.Labels finds executions by their labels, and Summary.Labels gives those of a row. To have the
// method is all it takes, also by embedding a type that has it. With another signature it means nothing.
//
// Each Commit calls the method once, on the caller's goroutine, and writes the labels with the snapshot if they
// have changed. An empty or nil map removes them all; the store keeps no map. The same value must always give the
// same labels: what depends on the time of day is true at the commit, and no longer.
//
// A stored label that a non-empty map lacks is removed, unless it describes a snapshot member that the type does
// not have, as after a newer release of the program: its key is the member's name, ignoring case and punctuation,
// or its value is the member's value. To rule out that such a label is the type's own, Commit also calls the method
// on a value decoded from the stored snapshot. Changes.ReplaceSnapshot removes these labels too.
//
// An execution has at most 64 labels. A key has 1 to 256 bytes and a value up to 1,024, in UTF-8 without NUL;
// Commit returns ErrInvalid for any other.
//
// An execution that was stored before its type had the method gets its labels with its next commit. A commit by a
// type without the method, by an earlier release or by harel leaves the labels as they are, out of date or not.
type Labeled interface {
	Execution
	// ExecutionLabels gives the labels by key.
	ExecutionLabels() map[string]string
}

// Labels gives the labels of the execution by key, in a map of the caller's own; nil: it has none.
func (s Summary) Labels() map[string]string { return s.labels.ByKey() }

// The most that an execution has of labels, and a label of bytes.
const (
	maxLabels     = 64
	maxLabelKey   = 256
	maxLabelValue = 1024
)

// addLabels asks exe for its labels. One that is not Labeled leaves those that are stored.
func addLabels(c *document.Contents, exe Execution) error {
	labeled, is := exe.(Labeled)
	if !is {
		c.Labels = document.UnknownLabels
		return nil
	}
	labels := labeled.ExecutionLabels()
	if err := validLabels("ExecutionLabels", labels); err != nil {
		return err
	}
	c.Labels = document.LabelsOf(labels)
	return nil
}

// keepUnknownLabels adds to c the stored labels that describe the unknown members in c.Data; own is the snapshot
// without them. A label that is merely missing from the type's map may have been removed on purpose.
func keepUnknownLabels(c *document.Contents, h *Header, exe Execution, own []byte) {
	stored := h.known.Labels
	if c.Labels == "" || c.Labels == stored || c.Labels == document.UnknownLabels || stored == document.UnknownLabels {
		return
	}
	labels, missing := c.Labels.ByKey(), stored.ByKey()
	deleteKeys(missing, labels)
	if len(missing) == 0 {
		return
	}
	kept := jsonmerge.KeptIn(c.Data, own)
	maps.DeleteFunc(missing, func(key, value string) bool { return !kept.HasName(key) && !kept.HasValue(value) })
	if len(missing) == 0 {
		return
	}
	before, ok := labelsOfText(exe, h.keptText().text)
	if !ok {
		return
	}
	deleteKeys(missing, before)
	for _, key := range slices.Sorted(maps.Keys(missing)) {
		if len(labels) < maxLabels {
			labels[key] = missing[key]
		}
	}
	c.Labels = document.LabelsOf(labels)
}

func deleteKeys(from, keys map[string]string) {
	for key := range keys {
		delete(from, key)
	}
}

// labelsOfText returns the labels that exe's type gives a snapshot. The method may panic there, because
// a decoded value lacks whatever the program sets after a load.
func labelsOfText(exe Execution, text []byte) (labels map[string]string, ok bool) {
	defer func() { ok = recover() == nil && ok }()
	v, ok := mergeType(exe).Load(text)
	if !ok {
		return nil, false
	}
	return v.(Labeled).ExecutionLabels(), true
}

func validLabels(field string, labels map[string]string) error {
	if len(labels) > maxLabels {
		return invalid(field, fmt.Sprintf("has %d labels, %d are allowed", len(labels), maxLabels))
	}
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		if err := validLabel(key, labels[key]); err != nil {
			return inField(field+"["+quoted(key)+"]", err)
		}
	}
	return nil
}

// validLabel says in its reason whether the key or the value is wrong: the field has the name of both.
func validLabel(key, value string) error {
	for _, part := range []struct {
		name, text  string
		least, most int
	}{{"key", key, 1, maxLabelKey}, {"value", value, 0, maxLabelValue}} {
		if len(part.text) < part.least || len(part.text) > part.most {
			return invalid("", fmt.Sprintf("has a %s of %d bytes, %d to %d are allowed", part.name, len(part.text), part.least, part.most))
		}
		if reason := mongox.TextProblem(part.text); reason != "" {
			return invalid("", "has a "+part.name+" that "+reason)
		}
	}
	return nil
}
