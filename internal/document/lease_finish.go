package document

import (
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Key identifies an entry within the document of its execution.
type Key struct {
	Kind  Kind
	Seq   int64    // sequence number of an event or spawn
	Path  string   // path of a timer
	Names []string // keys that the timer may be stored under: mongostore's, then the Python library harel's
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

// FinishLease returns the update that removes the acked entries and replaces the lease with the given
// expression. The execution is not due until the new lease ends, unless keepPosition is true: then it keeps
// its place in the claim order. The update checks the type of every field it reads.
func (r *Rules) FinishLease(acked *EntrySet, lease any, now float64, keepPosition bool) bson.A {
	var stages bson.A
	var last bson.D
	if set := removeAckedEntries(acked); len(set) > 0 {
		stages, last = bson.A{op("$set", set)}, slices.Clone(removeDeadLetterFieldsIfEmpty)
	}
	if r.separateTimerBackoff { // replace the lease after the acks, because the result depends on the first remaining entry
		stages = append(stages, r.replaceLeaseKeepingOtherBackoff(lease, now)...)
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
	return append(stages, op("$set", r.setDueTimeFields(now, due)), recomputeStuckAtStage)
}

// ReleasedLease returns an expression for the lease after a release: it has no holder, and the attempt that
// the claim counted is subtracted again.
func (r *Rules) ReleasedLease(now float64) bson.D {
	return cond(and(r.firstEntryWasAttemptedExpr(), compare("$lease.attempts", "$gt", 1)),
		bson.D{
			e("until", now), e("attempts", op("$subtract", bson.A{"$lease.attempts", 1})), e("head", "$lease.head"),
			e("since", "$lease.since"), e("deaths", "$lease.deaths"), e("stuck", "$lease.stuck"), e("cause", "$lease.cause"),
			e("excused", "$lease.excused"),
		},
		NoLease)
}

// RetryLease returns an expression for a lease that has no holder and delays the execution until the given
// time. Claims treat it as held, so a commit cannot cancel the backoff. It records when the first pending
// entry began to fail.
//
// If failed is non-empty and does not include the first pending entry, the attempt is not counted: a handler
// may have acked its own entry and then returned an error.
func (r *Rules) RetryLease(now, until float64, cause string, failed []Key) bson.D {
	var names bson.A
	for _, k := range failed {
		names = append(names, k.entryNameExprs()...)
	}
	counts := or(len(names) == 0, op("$in", bson.A{r.firstEntryNameExpr(), names}))
	tried := letExpr("tried", r.firstEntryWasAttemptedExpr(), bson.D{
		e("attempts", cond("$$tried", "$lease.attempts", 1)), e("excused", cond("$$tried", "$lease.excused", removeField)),
		e("since", op("$min", bson.A{cond("$$tried", timeOrNullExpr("$lease.since"), nil), now})),
		e("stuck", op("$min", bson.A{cond("$$tried", timeOrNullExpr("$lease.stuck"), nil), now})),
	})
	return op("$mergeObjects", bson.A{
		bson.D{e("until", until), e("attempts", 0), e("head", r.firstEntryNameExpr()), e("cause", literal(cause))},
		cond(counts, tried, nil),
	})
}

// firstEntryWasAttemptedExpr tests whether the lease's attempt count belongs to the first pending entry.
func (r *Rules) firstEntryWasAttemptedExpr() bson.D {
	return and(attemptsBelongToEntryExpr(r.firstEntryNameExpr()), isValidCountExpr("$lease.attempts"))
}

// AckAll returns the filter and update that remove the lease and all pending entries that relays deliver. The
// filter matches only executions with no such entry outside the given set, and no such timer; handlers may
// already have acked some. The update needs no pipeline, so it costs a quarter of FinishLease.
func (r *Rules) AckAll(entries *EntrySet, tokens []string) (filter, update bson.D) {
	filter = append(HeldByAny(entries.IDs(), tokens), e("dead.in_flight", op("$nin", tokens)))
	filter = append(filter, r.pendingSeqsFilter("$setIsSubset", entries)...)
	var set bson.D
	for _, kind := range SequencedKinds {
		if r.Relayed.Has(kind) {
			set = append(set, e(kind.Field(), bson.A{}))
		}
	}
	unset := bson.D{e("lease", ""), e("due_at", ""), e("stuck_at", "")}
	if r.Relayed.Has(Timers) {
		filter, unset = append(filter, e("timers", bson.D{})), append(unset, e("timer_at", ""), e("timers_carried", ""))
	}
	if len(set) == 0 {
		return filter, op("$unset", unset)
	}
	return filter, bson.D{e("$set", set), e("$unset", unset)}
}

// PendingFields projects the lease token and the fields that HasAnyPending reads.
var PendingFields = bson.D{e("lease.token", 1), e("outbox.seq", 1), e("spawns.seq", 1), e("timers", 1)}

// HasAnyPending reports whether any of entries is still pending in doc.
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
