package mongostore

import (
	"reflect"
	"sync"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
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
