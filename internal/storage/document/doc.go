// Package document defines how an execution is stored in MongoDB. It builds every filter, update and
// projection of the execution's document, and decodes the stored fields. It performs no I/O: package
// mongostore sends the commands and interprets the results. Times are Unix seconds, as stored.
//
// Most unexported helpers build aggregation expressions, which the server evaluates. docs/storage-format.md
// lists the stored fields.
//
// An indexed time, such as due_at, must be a number or absent. $min would keep a null or NaN, and the document would then stay out of the
// index. Adopt repairs such values.
package document

// Kind is the type of a pending entry: event, spawn or timer.
type Kind int

// The entry kinds. Events and spawns (requests to start a child execution) have sequence numbers and are
// stored in one array each. Timers are stored in a subdocument, one field per timer. The field's name is the
// timer's path (its name within the execution), escaped to be a valid MongoDB field name.
const (
	Outbox Kind = iota
	Spawns
	Timers
)

// SequencedKinds lists the entry kinds that have sequence numbers.
var SequencedKinds = [...]Kind{Outbox, Spawns}

// Field returns the name of the document field that holds entries of kind k.
func (k Kind) Field() string { return [...]string{"outbox", "spawns", "timers"}[k] }

// Name returns the stored name of the kind, which dead letters and sequence counters use.
func (k Kind) Name() string { return [...]string{"outbox", "spawn", "timer"}[k] }

// Kinds is a bit set of entry kinds.
type Kinds uint8

// Has reports whether k is in the set.
func (ks Kinds) Has(k Kind) bool { return ks&(1<<k) != 0 }

// Rules holds the store settings that affect filters and updates.
type Rules struct {
	Relayed       Kinds           // entry kinds that relays deliver, and that therefore set due_at
	FinalStatuses map[string]bool // statuses that mark an execution as finished
	ProcessedMax  int             // number of processed event IDs to keep; negative keeps all
	TraceMax      int             // number of trace steps to keep; negative keeps all
	// GuessesStatuses means that FinalStatuses may not be the application's, so Adopt keeps the finished_at of its commits.
	GuessesStatuses bool
	// CountsEveryAttempt guarantees that no handler has been called for an entry before its attempt 1, unless WasBuried. The
	// count then includes an attempt that may have begun under the lease of an earlier entry.
	CountsEveryAttempt bool

	timersBackOffApartFromEvents bool // a failed event and a failed timer each have their own retry delay; see lease_split.go
}
