package document

import "go.mongodb.org/mongo-driver/v2/bson"

// Contents is what one commit writes, checked and encoded. It does not change, however often
// the commit is tried.
type Contents struct {
	ID        string
	Old       int64 // the version that the commit expects
	Now       float64
	Promoted  Promoted
	Labels    Labels // UnknownLabels: they stay as they are
	Data      []byte // the snapshot
	Text      bool   // it is JSON, and is stored as text
	Emits     []Emit
	Spawns    []Spawn
	Timers    []Timer // one for each path
	Processed string
	Trace     bson.Raw // nil: no step
	Acks      Acks
	Carries   bool   // the store lets something go along with entries
	Carried   string // with those of this commit; empty: nothing
}

// Emit is an event to append.
type Emit struct {
	Target string
	Event  []byte
	Text   bool // it is JSON, and is stored as text
}

// Spawn is a child to append.
type Spawn struct {
	Child, Path string
	Input       bson.Raw
}

// Timer is armed, or cancelled.
type Timer struct {
	Field, Other string // its name in timers, and the one that harel gives it; empty: the same
	At           float64
	Cancel       bool
}

// Acks are entries that the commit removes.
type Acks struct {
	Keys      []Key      // all of them
	Seqs      [2][]int64 // of each numbered kind
	Timers    []AckedTimer
	Ambiguous bool   // a path is acked at two times: only the document tells which one stands
	Token     string // of the lease that must be held; empty: none
	All       bool   // there was nothing else to deliver when they were claimed, and they are events

	Unrecorded bool // the lease gets no note of them, because the document has no space for one
}

// AckedTimer is removed if it still stands at its time.
type AckedTimer struct {
	Field, Other string // as those of Timer
	At           float64
	Carried      bool // something went along with it
	Leased       bool // it was claimed under the lease
}

// Earliest gives the earliest time that the commit arms.
func (c *Contents) Earliest() (at float64, armed bool) {
	for _, t := range c.Timers {
		if !t.Cancel && (!armed || t.At < at) {
			at, armed = t.At, true
		}
	}
	return at, armed
}

// Entries is how many events, children and timers the commit adds.
func (c *Contents) Entries() int {
	n := len(c.Emits) + len(c.Spawns)
	for _, t := range c.Timers {
		if !t.Cancel {
			n++
		}
	}
	return n
}

// Size is a lower bound of the bytes that the commit adds to the document.
func (c *Contents) Size() int {
	n := len(c.Data) + len(c.Trace) + len(c.Processed)
	if c.Carried != "" {
		n += c.Entries() * len(c.Carried)
	}
	for _, e := range c.Emits {
		n += len(e.Event)
	}
	for _, sp := range c.Spawns {
		n += len(sp.Input)
	}
	return n
}

// Mode is how a commit meets its document.
type Mode int

// The modes.
const (
	ToUpdate Mode = iota // a document at the expected version, as a rule
	ToInsert             // there is no document yet
	ToFill               // a document without a version: AppendTrace was first
)

// Commit is one try to write Contents: under an id, with its numbers, relying on what is known
// of the document. Sent again it is the same update under the same id, and lands at most once.
type Commit struct {
	*Contents
	Mark   CommitID
	Base   Known
	Mode   Mode
	Firsts [2]int64 // the first number of each numbered kind

	TraceIndex       int64 // of the step; negative: not known yet
	ServerNumbers    bool  // the server gives the step its index
	AlreadyProcessed bool  // the event id stands in the document
	Replaces         bool  // the new events take the place of those that are acked, if there are no others
	RemovesLetters   bool  // the document has dead letters, and some may be of acked entries
	AckedTimers      []AckedTimer

	traceStored bool // the document has a trace_next
}

// NewCommit makes the first try of c, with what is known of its document.
func NewCommit(c *Contents, base Known) Commit {
	commit := Commit{Contents: c, Mark: NewCommitID(c.Old + 1), Base: base, TraceIndex: base.TraceNext, traceStored: base.TraceNext >= 0}
	if c.Old == 0 {
		commit.Mode = ToInsert
	}
	if !c.Acks.Ambiguous {
		commit.AckedTimers = c.Acks.Timers
	}
	return commit
}

// Count is how many numbers of a kind the commit needs.
func (c *Commit) Count(kind Kind) int64 {
	if kind == Outbox {
		return int64(len(c.Emits))
	}
	return int64(len(c.Spawns))
}

// Last is the highest number of a kind that the commit gives; 0: none.
func (c *Commit) Last(kind Kind) int64 {
	if c.Count(kind) == 0 {
		return 0
	}
	return c.Firsts[kind] + c.Count(kind) - 1
}

// Numbers are the numbers of a kind that the commit gives.
func (c *Commit) Numbers(kind Kind) []int64 {
	if c.Count(kind) == 0 {
		return nil
	}
	numbers := make([]int64, c.Count(kind))
	for i := range numbers {
		numbers[i] = c.Firsts[kind] + int64(i)
	}
	return numbers
}

// Landed is what is known of the document once the commit stands in it.
func (c *Commit) Landed() Known {
	k := Known{Version: c.Old + 1, Slot: c.Mark, Stored: c.Promoted, Current: true, Labels: c.labelsAfter(), TraceNext: c.Base.TraceNext}
	switch {
	case c.ServerNumbers:
		k.TraceNext = UnknownTrace
	case c.Trace != nil:
		k.TraceNext = c.TraceIndex + 1
	}
	for _, kind := range Numbered {
		k.SeqHigh[kind] = max(c.Base.SeqHigh[kind], c.Last(kind))
	}
	return k
}
