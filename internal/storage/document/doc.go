// Package document defines how an execution is stored in MongoDB. It builds every filter, update and projection of the execution's
// document, and decodes the stored fields. It performs no I/O: package mongostore sends the commands and interprets the results.
// For example, a commit to an existing execution is in essence:
//
//	c := document.NewCommit(contents, knownState)
//	result, err := executions.UpdateOne(ctx, rules.CommitFilter(&c), rules.CommitUpdate(&c))
//
// [Rules] holds the store's settings and builds most updates. [Query] describes a find command, and [Reader] decodes a result. Most
// unexported helpers build aggregation expressions, which the server evaluates. Times are Unix seconds, as stored.
// docs/storage-format.md describes the fields that other programs may use, and names the file that defines each of the others.
//
// The comments use these terms:
//   - An entry is a pending event, timer or spawn (a request to create a child execution).
//   - A relay delivers entries to handlers. It first claims the execution's [Lease], and is then the lease's holder.
//   - To ack an entry is to remove it after its delivery. To bury an entry is to move it to the dead letters, which are not
//     retried.
//   - harel is a Python library that can share these documents, but maintains only some of their fields.
//
// An indexed time, such as due_at, must be a number or absent. Commits lower these fields with $min, which would keep a stored null
// or NaN, so queries by time would never find the document. [Rules.Adopt] repairs such values.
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
	TraceMax      int             // number of trace steps to keep; negative keeps all
	// GuessesStatuses is true in a tool such as cmd/mongostore, whose FinalStatuses may differ from the application's. Adopt then
	// leaves finished_at as the application's commits wrote it, instead of recomputing it from the wrong statuses.
	GuessesStatuses bool
	// CountsEveryAttempt guarantees that an entry whose attempt count is 1 has not reached a handler before, unless WasBuried is true
	// for the entry. Package flow needs this, because a cancellation may skip a step only if no engine has begun it. A lease holder can
	// go on to the next entry without a write, so with this setting the commit that acks one entry already counts an attempt of the
	// next.
	CountsEveryAttempt bool

	timersBackOffApartFromEvents bool // a failed event and a failed timer each have their own retry delay; see lease_split.go
}
