package mongostore

import (
	"fmt"
	"maps"
	"slices"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/jsonmerge"
	"github.com/execstore/mongostore/internal/mongox"
)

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
