package document

import (
	"encoding/binary"
	"math/rand/v2"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Contents holds the validated and encoded data of one commit. It is shared by all attempts of the commit.
type Contents struct {
	ID           string
	OldVersion   int64 // version that the document must be at
	Now          float64
	Promoted     Promoted
	IsFinished   bool     // the new status is a finished one
	Labels       Labels   // UnknownLabels leaves the stored labels unchanged
	Tickets      Tickets  // nil leaves the stored field unchanged
	Run          RunField // nil unless the execution is a workflow run
	Data         []byte   // encoded snapshot
	IsJSON       bool     // Data is JSON and is stored as a string
	Emits        []Emit
	Spawns       []Spawn
	Timers       []Timer // timers to set or cancel; at most one per timer path
	Processed    string
	SecondID     string   // stored with Processed
	Trace        bson.Raw // trace step to append, or nil
	Acks         Acks
	CarryEnabled bool   // the store is configured to propagate metadata
	Carried      string // metadata to store with the new entries; may be empty

	DropsTraceTimes bool // remove the times of all trace steps, because the document has no space for them
	RequiresNoLease bool // the commit fails with a conflict while a relay holds the lease
	RequiresPause   bool // the commit fails unless the execution is paused and no handler can be running; see MayHaveHolderExpr
}

// Emit is an event to append to the execution's outbox.
type Emit struct {
	Target string
	Event  []byte
	IsJSON bool // Event is JSON and is stored as a string
}

// Spawn is a request to create a child execution.
type Spawn struct {
	Child, Path string
	Input       bson.Raw
}

// Timer is a timer that a commit sets or cancels.
type Timer struct {
	Field, HarelField string // the timer's key in the document, and the key that the Python library harel uses if that differs
	At                float64
	Cancel            bool
}

// Acks lists the delivered entries that a commit removes.
type Acks struct {
	Keys             []Key      // acked entries of all kinds
	Seqs             [2][]int64 // acked sequence numbers, indexed by Kind
	Timers           []AckedTimer
	Ambiguous        bool   // a timer is acked twice with different fire times; only reading the document shows which ack applies
	Token            string // lease token that must still be stored; empty if no lease is required
	CoversAllPending bool   // the commit acks every entry that was pending when the lease was taken, and all of them are events
	MayEndLease      bool   // CoversAllPending is true, the commit adds no entry, and the handler does nothing after it

	Unrecorded bool // remove the entries but do not note the acks in the lease, as that could exceed the 16 MiB document limit
}

// AckedTimer is a timer that a commit removes if its stored time is unchanged.
type AckedTimer struct {
	Field, HarelField string // the timer's key in the document, and the key that the Python library harel uses if that differs
	At                float64
	Carried           bool // the timer has propagated metadata
	Leased            bool // the timer was claimed under the current lease
}

// EarliestTimer returns the earliest time of the timers that the commit sets. ok is false if it sets none.
func (c *Contents) EarliestTimer() (at float64, ok bool) {
	for _, t := range c.Timers {
		if !t.Cancel && (!ok || t.At < at) {
			at = t.At
			ok = true
		}
	}
	return at, ok
}

// NumEntries returns the number of events, spawns and timers that the commit adds.
func (c *Contents) NumEntries() int {
	n := len(c.Emits) + len(c.Spawns)
	for _, t := range c.Timers {
		if !t.Cancel {
			n++
		}
	}
	return n
}

// Size returns a lower bound on the bytes that the commit adds to the document.
func (c *Contents) Size() int {
	n := len(c.Data) + len(c.Tickets) + len(c.Run) + len(c.Trace) + len(c.Processed) + len(c.SecondID)
	if c.Carried != "" {
		n += c.NumEntries() * len(c.Carried)
	}
	for _, e := range c.Emits {
		n += len(e.Event)
	}
	for _, sp := range c.Spawns {
		n += len(sp.Input)
	}
	return n
}

// Mode is the kind of write that a commit needs.
type Mode int

// The commit modes.
const (
	ModeUpdate   Mode = iota // update a document at the expected version
	ModeInsert               // insert a new document
	ModeFillStub             // first commit to a document that AppendTrace created before the execution existed
)

// Commit is one attempt to write Contents to the database. Resending a Commit is safe: its update is applied
// at most once.
type Commit struct {
	*Contents
	CommitID  CommitID
	Base      KnownState
	Mode      Mode
	FirstSeq  [2]int64 // first allocated sequence number, indexed by Kind
	rangeLast [2]int64 // end of the range that holds the allocated numbers, indexed by Kind; 0 if ranges are not used

	TraceIndex         int64 // position of the commit's step in the execution's trace; negative if not yet known
	ServerTraceIndex   bool  // the server chooses the position of the step in the trace, and TraceIndex is ignored
	MayReplaceEvents   bool  // if the commit acks every stored event, it may overwrite the outbox array with its new events
	RemovesDeadLetters bool  // the update also deletes the dead letters of acked entries; set if the document has dead letters
	AckedTimers        []AckedTimer
	NewLease           *NewLease // nil unless the commit takes the lease

	move                   MovedIDs // the new value of moved_ids, or zero; see RecordMove
	docHasTraceStepCounter bool
	rangeHasChanged        bool // FirstSeq may come from a SeqRange that the execution has lost, so the commit needs new numbers
}

// NewCommit returns the first attempt to write c to a document. base is the document's last known state.
func NewCommit(c *Contents, base KnownState) Commit {
	commit := Commit{Contents: c, CommitID: NewCommitID(c.OldVersion + 1), Base: base, TraceIndex: base.TraceNext, docHasTraceStepCounter: base.TraceNext >= 0}
	if c.OldVersion == 0 {
		commit.Mode = ModeInsert
	}
	if !c.Acks.Ambiguous {
		commit.AckedTimers = c.Acks.Timers
	}
	return commit
}

// Count returns how many events or spawns, depending on kind, the commit adds.
func (c *Commit) Count(kind Kind) int64 {
	if kind == Outbox {
		return int64(len(c.Emits))
	}
	return int64(len(c.Spawns))
}

// SetSeqs sets the first sequence number of the commit's events and of its spawns. rangeLast holds the end of the SeqRange from
// which each number was taken, or 0 if ranges are not used.
func (c *Commit) SetSeqs(first, rangeLast [2]int64) {
	c.FirstSeq = first
	c.rangeLast = rangeLast
	c.rangeHasChanged = false
}

// LastSeq returns the sequence number of the commit's last event or spawn, or 0 if it adds none of that kind.
func (c *Commit) LastSeq(kind Kind) int64 {
	if c.Count(kind) == 0 {
		return 0
	}
	return c.FirstSeq[kind] + c.Count(kind) - 1
}

// Seqs returns the sequence numbers of the commit's events or spawns, depending on kind.
func (c *Commit) Seqs(kind Kind) []int64 {
	if c.Count(kind) == 0 {
		return nil
	}
	numbers := make([]int64, c.Count(kind))
	for i := range numbers {
		numbers[i] = c.FirstSeq[kind] + int64(i)
	}
	return numbers
}

// StateAfter returns the state of the document once the commit has been applied.
func (c *Commit) StateAfter() KnownState {
	k := KnownState{Version: c.OldVersion + 1, CommitID: c.CommitID, Stored: c.Promoted, StoredIsCurrent: true, Labels: c.labelsAfterCommit(), TraceNext: c.Base.TraceNext}
	k.HasFinishedAt = c.IsFinished
	k.Moved = c.movedIDsAfter()
	switch {
	case c.ServerTraceIndex:
		k.TraceNext = UnknownTrace
	case c.Trace != nil:
		k.TraceNext = c.TraceIndex + 1
	}
	for _, kind := range SequencedKinds {
		k.SeqHigh[kind] = max(c.Base.SeqHigh[kind], c.LastSeq(kind))
		k.SeqRanges[kind] = c.rangeAfter(kind)
	}
	return k
}

// CommitSlots is the number of recent commit IDs that a document keeps. The ID for a version is stored in the
// field commits.<version mod CommitSlots>.
const CommitSlots = 8

// CommitID is stored by each commit, so that the caller can find out later whether the commit was applied. It
// holds 4 bytes of the new version (modulo 2^32), then 8 random bytes. Another library may commit without
// storing an ID, which leaves an outdated ID in the document. The version bytes make that detectable.
type CommitID [12]byte

// NewCommitID returns a random ID for a commit that creates version.
func NewCommitID(version int64) CommitID {
	var id CommitID
	binary.BigEndian.PutUint32(id[:4], uint32(version))
	binary.BigEndian.PutUint64(id[4:], rand.Uint64())
	return id
}

// IsForVersion reports whether id belongs to a commit that creates version.
func (id CommitID) IsForVersion(version int64) bool {
	return id != CommitID{} && binary.BigEndian.Uint32(id[:4]) == uint32(version)
}

// SlotKey returns the key in the commits subdocument that holds the commit ID for version.
func SlotKey(version int64) string { return strconv.FormatInt(version%CommitSlots, 10) }

func (id CommitID) slotKey() string { return SlotKey(int64(binary.BigEndian.Uint32(id[:4]))) }

// SlotOf returns the ID of the commit that created version, or zero if it is absent or malformed. Only the
// last CommitSlots IDs are kept, so use IsForVersion to rule out the ID of another version.
func SlotOf(doc bson.Raw, version int64) CommitID {
	return readCommitIDForVersion(doc.Lookup("commits"), version)
}

func readCommitIDForVersion(commits bson.RawValue, version int64) CommitID {
	oid, ok := rawbson.Field(commits, SlotKey(version)).ObjectIDOK()
	if !ok {
		return CommitID{}
	}
	return CommitID(oid)
}
