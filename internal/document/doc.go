// Package document knows how one execution is stored: every filter, update and projection
// of its document, and how the fields are read back. It sends nothing and decides nothing;
// package mongostore does. Times are seconds since 1970, as the documents hold them.
//
// docs/design.md lists the fields.
package document

// Kind is one of the three kinds of entries that an execution owes.
type Kind int

// The kinds. Events and children are numbered and stand in an array each; timers stand in a
// document, under the names of their paths.
const (
	Outbox Kind = iota
	Spawns
	Timers
)

// Numbered are the kinds whose entries have numbers.
var Numbered = [...]Kind{Outbox, Spawns}

// Field is the field of the document that holds the entries.
func (k Kind) Field() string { return [...]string{"outbox", "spawns", "timers"}[k] }

// Name is one entry of the kind, in dead letters; of a numbered kind also its counter.
func (k Kind) Name() string { return [...]string{"outbox", "spawn", "timer"}[k] }

// Kinds is a set of kinds, one bit each.
type Kinds uint8

// Has reports whether k is in the set.
func (ks Kinds) Has(k Kind) bool { return ks&(1<<k) != 0 }

// Rules are what the settings of a store decide about its documents.
type Rules struct {
	Relayed      Kinds           // what makes an execution due for a relay
	Finished     map[string]bool // the statuses that end an execution
	ProcessedMax int             // how many event ids are kept; negative: all
	TraceMax     int             // how many steps of the timeline are kept; negative: all

	passing bool // leases may be split; see passing.go
}
