package document

import (
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Key identifies an entry within the document of its execution.
type Key struct {
	Kind  Kind
	Seq   int64    // sequence number of an event or spawn
	Path  string   // path of a timer
	Names []string // possible keys of the timer in the document: first mongostore's key, then any used by the Python library harel
	At    float64  // time at which the timer fires

	Carried bool // the timer has propagated metadata
	Leased  bool // the entry was claimed under a lease
}

// Is reports whether both keys identify the same entry.
func (k Key) Is(other Key) bool {
	return k.Kind == other.Kind && k.Seq == other.Seq && k.Path == other.Path && k.At == other.At
}

// NoLease is the expression that removes a document's lease, including its attempt count.
const NoLease = removeField

// FinishLease returns the update that ends a delivery. It removes the acked entries and replaces the lease
// with either NoLease or a lease without a holder, which stores the retry state.
//
// The update also recomputes due_at, which orders executions for claiming. A retry time in the new lease
// postpones due_at. With keepPosition, an execution that is still due instead keeps its place in that order.
func (r *Rules) FinishLease(acked *EntrySet, lease any, now float64, keepPosition bool) bson.A {
	var stages bson.A
	var last bson.D
	if set := removeAckedEntries(acked); len(set) > 0 {
		stages = bson.A{op("$set", set)}
		last = slices.Clone(removeDeadLetterFieldsIfEmpty)
	}
	if r.timersBackOffApartFromEvents { // the new lease depends on which entries are still pending, so compute it in later pipeline stages
		stages = append(stages, r.stagesToRecordDeliveryOutcome(lease, now)...)
	} else {
		last = append(last, e("lease", lease))
	}
	if len(last) > 0 {
		stages = append(stages, op("$set", last))
	}
	due := op("$max", bson.A{"$$next", timeOrNullExpr("$lease.until")})
	if keepPosition {
		due = dueAtKeepingQueuePositionExpr(now)
		stages = slices.Insert(stages, 0, any(op("$set", op("due_at", op("$min", bson.A{"$due_at", timeOrNullExpr("$lease.due")})))))
	}
	return append(stages, op("$set", r.dueAtAndTimerAtFields(now, due)), recomputeStuckAtStage)
}

// ReleasedLease returns an expression for the lease after its holder releases it. Every claim adds one to the
// attempt count in advance. A release is not an attempt, so the expression subtracts that one.
func (r *Rules) ReleasedLease(now float64) bson.D {
	// A holder that sets lease.final also removes lease.queued; see AttemptStart. So if both are set, an earlier holder crashed during
	// that entry's last attempt. Keep lease.final, or the entry could get more than MaxAttempts attempts.
	hasCrashedFinalAttempt := and(leaseWasWaitingForWorkerExpr, not(isUnset("$lease.final")))
	return cond(and(r.firstEntryWasAttemptedExpr(), or(compare("$lease.attempts", "$gt", 1), not(isUnset("$lease.postponed")))),
		bson.D{
			e("until", now), e("attempts", op("$subtract", bson.A{"$lease.attempts", 1})), e("head", "$lease.head"),
			e("since", "$lease.since"), e("deaths", "$lease.deaths"), e("stuck", "$lease.stuck"), e("cause", "$lease.cause"),
			e("excused", "$lease.excused"), e("final", cond(hasCrashedFinalAttempt, "$lease.final", removeField)),
			e("postponed", "$lease.postponed"),
		},
		cond(hasCrashedFinalAttempt, bson.D{e("until", now), e("final", "$lease.final")}, NoLease))
}

// RetryLease returns an expression for the lease to store after a failed delivery. The lease has no holder, and blocks all claims
// until the retry time, even if a commit adds work. The last argument lists the entries whose delivery failed. The attempt counts
// against the first pending entry if that list includes the entry or is empty.
func (r *Rules) RetryLease(now, until float64, cause string, failed []Key) bson.D {
	var names bson.A
	for _, k := range failed {
		names = append(names, k.entryIDSpellingExprs()...)
	}
	// A handler may ack its entry and then return an error. The next entry must not be blamed for that, so
	// count the attempt only if the first pending entry is among those that failed.
	counts := or(len(names) == 0, op("$in", bson.A{r.nextEntryToDeliverIDExpr(), names}))
	tried := letExpr("tried", r.firstEntryWasAttemptedExpr(), bson.D{
		e("attempts", cond("$$tried", "$lease.attempts", 1)), e("excused", cond("$$tried", "$lease.excused", removeField)),
		e("since", op("$min", bson.A{cond("$$tried", timeOrNullExpr("$lease.since"), nil), now})),
		e("stuck", op("$min", bson.A{cond("$$tried", timeOrNullExpr("$lease.stuck"), nil), now})),
		e("postponed", cond("$$tried", "$lease.postponed", removeField)),
	})
	return op("$mergeObjects", bson.A{
		bson.D{e("until", until), e("attempts", 0), e("head", r.nextEntryToDeliverIDExpr()), e("cause", literal(cause))},
		cond(counts, tried, nil),
	})
}

// PostponedLease returns an expression for the lease to store after a handler call was postponed, for example because of a write
// conflict. retryLease is the result of RetryLease. A postponement must not bring the entry closer to being dead-lettered, so the
// expression restores the attempt and crash counts from before the call, and increments lease.postponed instead.
func (r *Rules) PostponedLease(retryLease any) bson.D {
	return letExpr("retry", retryLease, mergeObjects("$$retry", bson.D{
		e("attempts", op("$max", bson.A{0, op("$subtract", bson.A{"$$retry.attempts", 1})})),
		e("deaths", cond(r.firstEntryWasAttemptedExpr(), "$lease.deaths", removeField)),
		e("postponed", conditionalIncrementExpr("$$retry.postponed", compare("$$retry.attempts", "$gt", 0))),
	}))
}

// firstEntryWasAttemptedExpr tests whether the lease's attempt count belongs to the first pending entry.
func (r *Rules) firstEntryWasAttemptedExpr() bson.D {
	return and(attemptsBelongToEntryExpr(r.nextEntryToDeliverIDExpr()), isValidCountExpr("$lease.attempts"))
}

// AckAll returns the filter and update that finish leases whose entries were all delivered. The update
// removes the lease, and empties the event and spawn arrays that relays are configured to deliver. It needs
// no pipeline, so it costs a quarter as much as FinishLease.
//
// So that no undelivered entry is deleted, the filter matches only if the given set includes everything in those arrays. The set may
// also include entries that were already acked. If relays deliver timers, then either the set must include all timers of each
// execution, or the executions must have no timers.
func (r *Rules) AckAll(entries *EntrySet, tokens []string) (filter, update bson.D) {
	filter = append(HeldByAny(entries.IDs(), tokens), e("dead.in_flight", op("$nin", tokens)), notPausedFilter)
	filter = append(filter, r.noOtherEntriesFilter(entries)...)
	var set bson.D
	for _, kind := range SequencedKinds {
		if r.Relayed.Has(kind) {
			set = append(set, e(kind.Field(), bson.A{}))
		}
	}
	unset := bson.D{e("lease", ""), e("due_at", ""), e("stuck_at", "")}
	if r.Relayed.Has(Timers) {
		unset = append(unset, e("timer_at", ""), e("timers_carried", ""))
		// If a handler has acked a timer and set it again for the same time, the timers field looks unchanged, and the update would
		// delete the new timer. So require that no timer was acked under this lease.
		if entries.has(Timers) {
			filter = append(filter, e(ackedTimersField, nil))
			set = append(set, e("timers", bson.D{}))
		} else {
			filter = append(filter, e("timers", bson.D{}))
		}
	}
	if len(set) == 0 {
		return filter, op("$unset", unset)
	}
	return filter, bson.D{e("$set", set), e("$unset", unset)}
}

// PendingFields projects the lease token and the fields that HasAnyPending reads.
var PendingFields = bson.D{e("lease.token", 1), e("outbox.seq", 1), e("spawns.seq", 1), e("timers", 1)}

// HasAnyPending reports whether any of the given entries is still pending in doc.
func HasAnyPending(doc bson.Raw, entries []Key) bool {
	for _, k := range entries {
		if k.isPendingIn(doc) {
			return true
		}
	}
	return false
}

func (k Key) isPendingIn(doc bson.Raw) bool {
	if k.Kind == Timers {
		return slices.ContainsFunc(k.Names, func(name string) bool {
			at, ok := ReadSeconds(rawbson.LookupNested(doc, "timers", name))
			return ok && math.Abs(at-k.At) <= TimeTolerance
		})
	}
	entries, _ := doc.Lookup(k.Kind.Field()).ArrayOK()
	for entry := range rawbson.Elements(bson.Raw(entries)) {
		if seq, ok := rawbson.WholeNumber(rawbson.Field(entry.Value(), "seq")); ok && seq == k.Seq {
			return true
		}
	}
	return false
}
