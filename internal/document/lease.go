package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Lease is what a document tells of the right to deliver what it owes.
type Lease struct {
	Token    string  // empty: nobody has it, though it may keep the execution back
	Until    float64 // when it ends
	Ends     bool    // Until is known
	Attempts int     // at the entry that was first when it was claimed
	Deaths   int     // the last of them before this one whose holders told nothing
	Crashed  bool    // a lease before this one expired, and no error was stored since
	Queued   bool    // a crash of its holder does not count
	Excused  int     // those of the attempts that ended so
	Since    float64 // when the handler of that entry returned its first error
	Fails    bool    // Since is known
	Head     string  // names that entry; empty: it is whatever is first
	Cause    string  // the last error that a handler returned for it
	Stuck    float64 // since when it is tried in vain; 0: not known
	RetryAt  float64 // the end of its backoff, if timers may pass it; 0: none
}

// LeaseOf reads the lease of a document; zero: it is free.
func LeaseOf(doc bson.Raw) Lease { return readLease(doc.Lookup("lease")) }

func readLease(lease bson.RawValue) (l Lease) {
	l.Token, _ = rawbson.Text(rawbson.Inside(lease, "token"))
	l.Until, l.Ends = ReadSeconds(rawbson.Inside(lease, "until"))
	attempts, _ := rawbson.WholeNumber(rawbson.Inside(lease, "attempts"))
	deaths, crashed := rawbson.WholeNumber(rawbson.Inside(lease, "deaths"))
	excused, _ := rawbson.WholeNumber(rawbson.Inside(lease, "excused"))
	l.Attempts, l.Deaths, l.Crashed, l.Excused = int(attempts), int(deaths), crashed, int(max(excused, 0))
	l.Queued, _ = rawbson.Inside(lease, "queued").BooleanOK()
	l.Since, l.Fails = ReadSeconds(rawbson.Inside(lease, "since"))
	l.Head, _ = rawbson.Text(rawbson.Inside(lease, "head"))
	l.Cause, _ = rawbson.Text(rawbson.Inside(lease, "cause"))
	l.Stuck, _ = ReadSeconds(rawbson.Inside(lease, "stuck"))
	l.RetryAt, _ = ReadSeconds(rawbson.Inside(lease, "retry_at"))
	return l
}

// HeldBy finds the document of an execution while a token holds it.
func HeldBy(id, token string) bson.D { return append(ByID(id), e("lease.token", token)) }

// HeldByAny finds, of some executions, those that any of some tokens holds. The token of one claim stands
// in many documents, so an execution may be found by another token than that of its own lease.
func HeldByAny(ids, tokens []string) bson.D {
	return append(AnyID(ids), e("lease.token", op("$in", tokens)))
}

// TokenOnly ships what LeaseOf reads of the holder.
var TokenOnly = op("lease.token", 1)

// Extend is the update that makes a lease last longer, and never shorter. due_at moves along: a
// commit may have lowered it, and nothing is due while somebody holds it.
func Extend(until float64) bson.D {
	return op("$max", bson.D{e("lease.until", until), e("due_at", until)})
}

// Leased finds those of some executions that a token holds, and ships what Work and StillCommitted read.
func Leased(ids []string, token string) Query {
	return Query{Filter: append(AnyID(ids), e("lease.token", token)), Fields: LeasedFields}
}

// Undisturbed is Leased for one execution, unless somebody has buried an entry that the lease carries.
// Such a dead letter waits for the holder's ack.
func Undisturbed(id, token string) Query {
	q := Leased([]string{id}, token)
	q.Filter = append(q.Filter, e("dead.in_flight", op("$ne", token)))
	return q
}

// StillCommitted finds a document that Leased has read, as long as it holds the commit that was its
// last one then. A standalone that was killed since may have lost that.
func StillCommitted(doc bson.Raw) bson.D {
	filter := bson.D{e("_id", doc.Lookup("_id"))}
	version, ok := rawbson.WholeNumber(doc.Lookup("version"))
	if !ok {
		return filter
	}
	filter = append(filter, e("version", op("$gte", version)))
	if slot := SlotOf(doc, version); slot.Makes(version) {
		filter = append(filter, holdsCommit(version, slot))
	}
	return filter
}

// DueAgain is the update that makes an execution due at a time, whatever it owes. It does not make
// the document larger.
func DueAgain(at float64) bson.D { return op("$set", op("due_at", at)) }
