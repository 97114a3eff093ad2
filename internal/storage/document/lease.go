package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Lease is the decoded lease of a document. A lease is the exclusive right to deliver the document's pending entries. It also
// records the delivery attempts of the first pending entry.
//
// Storing a handler error resets Crashes. A relay that stops cleanly leaves Crashes unchanged.
//
// FinalID enforces MaxAttempts after a crash. If the lease expires during an entry's last attempt, the next relay dead-letters that
// entry, even if another entry has since become first and restarted the attempt count.
//
// readLease has the stored names of these fields. Every member of the subdocument is optional, and it can also have these:
//   - revoked_until: the original end of a lease that Interrupt has revoked.
//   - due: the due_at to restore if a queued lease is released.
//   - carry and round: what the next holder delivers; see lease_yield.go.
//   - acked_timers: {stored key: true} for the timers that this holder has acked; see ackedTimersField.
//   - running_since: the start of a long-running attempt.
//   - passed, timer and timer_was_last: the separate retry states of an event and a timer; see lease_split.go.
//   - steps: a workflow run's slow steps in progress; see publishedAttempts in package runquery.
//
// Once a commit has acked the entry, head is idMatchingNoEntry, or absent with Rules.CountsEveryAttempt.
type Lease struct {
	Token        string  // empty if the lease has no holder; Until may then be the end of a backoff
	Until        float64 // expiry time
	HasUntil     bool    // Until is set
	ClaimedAt    float64 // when the holder claimed the execution; 0 if unknown
	Attempts     int     // delivery attempts of the entry that was next to deliver at claim time
	Crashes      int     // consecutive earlier attempts that ended in a crash
	Crashed      bool    // an earlier lease expired, and no handler error has been stored since
	Queued       bool    // the lease may be waiting for a worker, so its expiry does not count as a crash
	Excused      int     // attempts whose lease expired while waiting for a worker; they do not count as crashes
	Postponed    int     // handler calls that were postponed; Attempts does not include them
	FailingSince float64 // time of the first handler error for the entry named by Head
	HasFailed    bool    // FailingSince is set
	Head         string  // ID of the entry that Attempts refers to, such as "outbox:7"; empty means the first pending entry
	FinalID      string  // ID of the entry whose last allowed attempt has started
	Cause        string  // last handler error for the entry named by Head
	StuckSince   float64 // time of the first failure or crash; 0 if unknown
	RetryAt      float64 // when a failed event may be retried, if timers may fire in the meantime; otherwise 0
}

// IsBlockingLease reports whether a document's lease field holds a lease or backoff that has not ended.
func IsBlockingLease(lease bson.RawValue, now float64) bool {
	return isFutureTime(rawbson.Field(lease, "until"), now)
}

// LeaseOf returns the lease of a document, or the zero Lease if it has none.
func LeaseOf(doc bson.Raw) Lease { return readLease(doc.Lookup("lease")) }

func readLease(lease bson.RawValue) (l Lease) {
	if lease.Type != bson.TypeEmbeddedDocument {
		return l
	}
	l.Token, _ = rawbson.OptionalString(rawbson.Field(lease, "token"))
	l.Until, l.HasUntil = ReadSeconds(rawbson.Field(lease, "until"))
	l.ClaimedAt, _ = ReadSeconds(rawbson.Field(lease, "claimed_at"))
	attempts, _ := rawbson.WholeNumber(rawbson.Field(lease, "attempts"))
	deaths, crashed := rawbson.WholeNumber(rawbson.Field(lease, "deaths"))
	excused, _ := rawbson.WholeNumber(rawbson.Field(lease, "excused"))
	l.Attempts = int(attempts)
	l.Crashes = int(deaths)
	l.Crashed = crashed
	l.Excused = int(max(excused, 0))
	postponed, _ := rawbson.WholeNumber(rawbson.Field(lease, "postponed"))
	l.Postponed = int(max(postponed, 0))
	l.Queued, _ = rawbson.Field(lease, "queued").BooleanOK()
	l.FailingSince, l.HasFailed = ReadSeconds(rawbson.Field(lease, "since"))
	l.Head, _ = rawbson.OptionalString(rawbson.Field(lease, "head"))
	l.FinalID, _ = rawbson.OptionalString(rawbson.Field(lease, "final"))
	l.Cause, _ = rawbson.OptionalString(rawbson.Field(lease, "cause"))
	l.StuckSince, _ = ReadSeconds(rawbson.Field(lease, "stuck"))
	l.RetryAt, _ = ReadSeconds(rawbson.Field(lease, "retry_at"))
	return l
}

// HeldBy matches an execution whose lease has the given token.
func HeldBy(id, token string) bson.D { return append(ByID(id), e("lease.token", token)) }

// HeldByAny matches the executions in ids whose lease has any of the tokens. The two lists are not paired:
// ids[i] also matches if its lease has tokens[j]. This can happen, because one claim gives many executions
// the same token.
func HeldByAny(ids, tokens []string) bson.D {
	return append(AnyID(ids), e("lease.token", op("$in", tokens)))
}

// TokenOnly projects only the lease token.
var TokenOnly = op("lease.token", 1)

// ExtendUpdate returns the update that extends a lease to the given time. It never shortens a lease. A leased execution is not due, so
// the update also postpones due_at, in case a commit has set it to an earlier time.
func ExtendUpdate(until float64) bson.D {
	return op("$max", bson.D{e("lease.until", until), e("due_at", until)})
}

// LeasedQuery returns a query for the executions in ids that are leased with token.
func LeasedQuery(ids []string, token string) Query {
	return Query{Filter: append(AnyID(ids), e("lease.token", token)), Fields: LeasedFields}
}

// IntactLeaseQuery returns a query for an execution that is still leased with token, so that the holder can deliver new entries
// without claiming it again. The query finds nothing if the holder must finish its lease first:
//   - The execution is paused.
//   - Another caller has dead-lettered an entry during this lease. The holder's ack must first remove that dead letter.
//   - CountsEveryAttempt is set, and the lease has lease.head.
func (r *Rules) IntactLeaseQuery(id, token string) Query {
	q := LeasedQuery([]string{id}, token)
	q.Filter = append(q.Filter, e("dead.in_flight", op("$ne", token)), notPausedFilter)
	// If lease.head is set, the attempt count applies only to that entry. If the holder went on to a new entry and crashed, the next
	// claim would report attempt 1, as if no handler had begun the new entry.
	if r.CountsEveryAttempt {
		q.Filter = append(q.Filter, e("lease.head", op("$exists", false)))
	}
	return q
}

// StillCommittedFilter matches the execution if its last commit, as read by LeasedQuery into doc, is still
// stored. The check is needed because a standalone server can lose recent commits when it crashes.
func StillCommittedFilter(doc bson.Raw) bson.D {
	filter := bson.D{e("_id", doc.Lookup("_id"))}
	version, ok := rawbson.WholeNumber(doc.Lookup("version"))
	if !ok {
		return filter
	}
	filter = append(filter, e("version", op("$gte", version)))
	if slot := SlotOf(doc, version); slot.IsForVersion(version) {
		filter = append(filter, mayContainCommitIDFilter(version, slot))
	}
	return filter
}

// SetDueAt returns the update that overwrites due_at, regardless of the pending entries. It does not grow the
// document.
func SetDueAt(at float64) bson.D { return op("$set", op("due_at", at)) }
