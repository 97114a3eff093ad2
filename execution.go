package mongostore

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync"

	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/base/jsonmerge"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Header holds the fields of an execution that the store manages. Embed it by value in your own struct, and a pointer
// to that struct is an Execution:
//
//	type Order struct {
//		mongostore.Header
//		Total int `json:"total"`
//	}
//
// The Header's fields are flattened into the struct's JSON. So do not decode a client's request into a type that embeds
// Header: the client could set the status and the version.
//
// You can commit a copy of a loaded value. You can also commit a value that did not come from Load, such as one from
// your own cache, but that may take one more round trip. A value is not safe for concurrent use.
type Header struct {
	// ID identifies the execution. It must be non-empty UTF-8 without NUL.
	ID string `json:"id" bson:"id"`
	// DefinitionID names the workflow or machine that the execution runs; may be empty.
	DefinitionID string `json:"definition_id" bson:"definition_id"`
	// ParentID is the ID of the execution that spawned this one; empty for a root.
	ParentID string `json:"parent_id,omitempty" bson:"parent_id,omitempty"`
	// Status is any text you choose. A status in Config.FinishedStatuses marks the execution as finished.
	Status string `json:"status" bson:"status"`
	// Outcome is any text your program chooses for how the execution ended; may be empty.
	Outcome string `json:"outcome,omitempty" bson:"outcome,omitempty"`
	// ActivePath names the workflow step or state that the execution is in; may be empty.
	ActivePath string `json:"active_path,omitempty" bson:"active_path,omitempty"`
	// Version counts commits; 0 means never stored. Only Commit and Load should change it.
	Version int64 `json:"version" bson:"version"`

	cache documentCache `json:"-"`
}

// ExecutionHeader returns h. It gives code that accepts any Execution access to the embedded Header.
func (h *Header) ExecutionHeader() *Header { return h }

// Execution is a pointer to a struct that embeds Header by value, directly or through other structs. It is
// not safe for concurrent use.
type Execution interface{ ExecutionHeader() *Header }

var (
	headerType                   = reflect.TypeFor[Header]()
	invalidReasonByExecutionType sync.Map // caches type checks: reflect.Type to error reason, "" for a valid Execution
)

// headerOf returns the Header of exe, or ErrInvalid if exe is not a valid Execution.
func headerOf(exe Execution) (*Header, error) {
	if exe == nil {
		return nil, invalidFieldError("Execution", "must not be nil")
	}
	v := reflect.ValueOf(exe)
	t := v.Type()
	result, cached := invalidReasonByExecutionType.Load(t)
	if !cached {
		result, _ = invalidReasonByExecutionType.LoadOrStore(t, codec.EmbeddingProblem(t, headerType))
	}
	if problem := result.(string); problem != "" {
		return nil, invalidFieldError("Execution", problem)
	}
	if v.IsNil() {
		return nil, invalidFieldError("Execution", "must not be a nil "+t.String())
	}
	h := exe.ExecutionHeader()
	if h == nil {
		return nil, invalidFieldError("Execution", t.String()+" overrides ExecutionHeader and returns nil")
	}
	return h, nil
}

// documentCache is what a Header remembers about its stored document between Load and Commit. The cache is
// valid only while its ID and version match the Header's. The data that it points to is immutable, so a
// Header can be copied safely.
type documentCache struct {
	document.KnownState
	executionID           string
	unknownOutcomeCommits *unknownOutcomeCommit // commits with an unknown outcome, newest first
	storedSnapshotJSON    *snapshotText         // the stored snapshot, or nil if unknown
	unprocessedEventID    string                // an event that LoadForEvent has found to be new, which saves the commit a lookup
}

// cachedDocumentState returns what the last Load or Commit learned about the stored document. For a value
// that the caller built by hand, the result says that the stored labels and trace are unknown.
func (h *Header) cachedDocumentState() document.KnownState {
	switch {
	case h.Version == 0:
		return document.KnownState{}
	case h.cache.Version != h.Version || h.cache.executionID != h.ID:
		return document.KnownState{Labels: document.UnknownLabels, TraceNext: document.UnknownTrace}
	}
	return h.cache.KnownState
}

// recordAppliedCommit increments the version in memory and caches the document state after the commit.
func (h *Header) recordAppliedCommit(a *commitAttempt) {
	h.Version = a.OldVersion + 1
	h.cache = documentCache{KnownState: a.StateAfter(), executionID: h.ID}
	if a.IsJSON {
		h.cache.storedSnapshotJSON = &snapshotText{a.Data}
	}
}

// unknownOutcomeCommit is a node in a list of commits with an unknown outcome. The list is immutable, so that
// copies of a Header can share it.
type unknownOutcomeCommit struct {
	attempt         commitAttempt
	contentsHash    [32]byte
	nextOlderCommit *unknownOutcomeCommit
}

// commitsWithUnknownOutcome lists the attempts to commit version h.Version+1 that may have been applied.
func (h *Header) commitsWithUnknownOutcome() *unknownOutcomeCommit {
	if h.cache.unknownOutcomeCommits == nil || h.cache.unknownOutcomeCommits.attempt.OldVersion != h.Version || h.cache.unknownOutcomeCommits.attempt.ID != h.ID {
		return nil
	}
	return h.cache.unknownOutcomeCommits
}

func (h *Header) rememberUnknownOutcomeCommit(a *commitAttempt) {
	older := h.commitsWithUnknownOutcome().linkedListWithoutCommit(a.CommitID)
	h.cache.unknownOutcomeCommits = &unknownOutcomeCommit{attempt: *a, contentsHash: hashCommitContents(a.Contents), nextOlderCommit: older}
}

func (h *Header) forgetUnknownOutcomeCommit(a *commitAttempt) {
	h.cache.unknownOutcomeCommits = h.commitsWithUnknownOutcome().linkedListWithoutCommit(a.CommitID)
}

func (o *unknownOutcomeCommit) linkedListWithoutCommit(id document.CommitID) *unknownOutcomeCommit {
	switch {
	case o == nil:
		return nil
	case o.attempt.CommitID == id:
		return o.nextOlderCommit
	}
	return &unknownOutcomeCommit{attempt: o.attempt, contentsHash: o.contentsHash, nextOlderCommit: o.nextOlderCommit.linkedListWithoutCommit(id)}
}

func (o *unknownOutcomeCommit) containsCommit(id document.CommitID) bool {
	for ; o != nil; o = o.nextOlderCommit {
		if o.attempt.CommitID == id {
			return true
		}
	}
	return false
}

func (o *unknownOutcomeCommit) findByContentsHash(digest [32]byte) *unknownOutcomeCommit {
	for ; o != nil; o = o.nextOlderCommit {
		if o.contentsHash == digest {
			return o
		}
	}
	return nil
}

// Labeled is an Execution that can be listed by its own fields, such as its assignee:
//
//	func (c *Claim) ExecutionLabels() map[string]string {
//		return map[string]string{"assignee": c.Assignee}
//	}
//
// ListOptions.Labels filters executions by label, and Summary.Labels returns the labels of a row.
//
// Each Commit calls the method, and replaces the stored labels with the result. Labels must depend only on the value: a
// label derived from the current time goes stale after the commit. An execution that was stored before its type had the
// method gets its labels on its next commit.
//
// An execution has at most 64 labels. A key has 1 to 256 bytes and a value up to 1,024, in UTF-8 without NUL. Otherwise
// Commit returns ErrInvalid.
//
// See docs/store/commits.md#labels, and docs/store/snapshots.md#labels for rolling deploys.
type Labeled interface {
	Execution
	// ExecutionLabels returns the execution's labels by key.
	ExecutionLabels() map[string]string
}

// Labels returns a copy of the execution's labels, or nil if it has none.
func (s Summary) Labels() map[string]string { return s.labels.ByKey() }

// Limits on the number of labels per execution, and on key and value sizes in bytes.
const (
	maxLabels          = 64
	maxLabelKeyBytes   = 256
	maxLabelValueBytes = 1024
)

// addLabelsToCommit validates the execution's labels and adds them to the commit. If the execution does not
// implement Labeled, the commit leaves the stored labels unchanged.
func addLabelsToCommit(c *document.Contents, exe Execution) error {
	labeled, ok := exe.(Labeled)
	if !ok {
		c.Labels = document.UnknownLabels
		return nil
	}
	labels := labeled.ExecutionLabels()
	if err := validateLabels("ExecutionLabels", labels); err != nil {
		return err
	}
	c.Labels = document.LabelsOf(labels)
	return nil
}

// keepSearchLabelsOfNewerRelease stops an older release of a program from erasing the labels (see Labeled) that a newer
// release added. The commit keeps a stored label if it has the same name or value as a stored JSON field that the
// execution's Go type lacks. There is one exception. If the Go type computes the label for the stored snapshot but not
// for exe, the caller's change has removed the label, so it is not kept.
func keepSearchLabelsOfNewerRelease(c *document.Contents, h *Header, exe Execution, exeJSON []byte) {
	stored := h.cache.Labels
	if c.Labels == "" || c.Labels == stored || c.Labels == document.UnknownLabels || stored == document.UnknownLabels {
		return
	}
	labels := c.Labels.ByKey()
	missing := stored.ByKey()
	deleteMapKeys(missing, labels)
	if len(missing) == 0 {
		return
	}
	kept := jsonmerge.KeptIn(c.Data, exeJSON)
	maps.DeleteFunc(missing, func(key, value string) bool { return !kept.HasName(key) && !kept.HasValue(value) })
	if len(missing) == 0 {
		return
	}
	before, ok := labelsOfSnapshot(exe, h.cachedSnapshot().text)
	if !ok {
		return
	}
	deleteMapKeys(missing, before)
	for _, key := range slices.Sorted(maps.Keys(missing)) {
		if len(labels) < maxLabels {
			labels[key] = missing[key]
		}
	}
	c.Labels = document.LabelsOf(labels)
}

func deleteMapKeys(from, keys map[string]string) {
	for key := range keys {
		delete(from, key)
	}
}

// labelsOfSnapshot returns the labels that exe's type computes for a JSON snapshot. ok is false if decoding
// fails or ExecutionLabels panics, which it may do if it uses a field that is not stored.
func labelsOfSnapshot(exe Execution, text []byte) (labels map[string]string, ok bool) {
	defer func() { ok = recover() == nil && ok }()
	v, ok := jsonMergeTypeOf(exe).Load(text)
	if !ok {
		return nil, false
	}
	return v.(Labeled).ExecutionLabels(), true
}

func validateLabels(field string, labels map[string]string) error {
	if len(labels) > maxLabels {
		return invalidFieldError(field, fmt.Sprintf("must have at most %d labels, got %d", maxLabels, len(labels)))
	}
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		if err := validateLabel(key, labels[key]); err != nil {
			return prefixErrorField(field+"["+quoteID(key)+"]", err)
		}
	}
	return nil
}

func validateLabel(key, value string) error {
	for _, part := range []struct {
		name, text         string
		minBytes, maxBytes int
	}{{"key", key, 1, maxLabelKeyBytes}, {"value", value, 0, maxLabelValueBytes}} {
		if len(part.text) < part.minBytes || len(part.text) > part.maxBytes {
			return invalidFieldError("", fmt.Sprintf("%s must have %d to %d bytes, got %d", part.name, part.minBytes, part.maxBytes, len(part.text)))
		}
		if reason := mongox.TextProblem(part.text); reason != "" {
			return invalidFieldError("", part.name+" "+reason)
		}
	}
	return nil
}
