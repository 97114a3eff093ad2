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
	Names []string // possible stored names of the timer: this library's first, then harel's
	At    float64  // time at which the timer fires

	Carried bool // the timer has propagated metadata
	Leased  bool // the entry was claimed under a lease
}

// Is reports whether both keys identify the same entry.
func (k Key) Is(other Key) bool {
	return k.Kind == other.Kind && k.Seq == other.Seq && k.Path == other.Path && k.At == other.At
}

// NoLease is the lease expression that removes the lease, including its attempt count.
const NoLease = remove

// FinishLease returns the update that removes the acked entries and replaces the lease with the given
// expression. The execution is not due until the new lease ends; with keepPosition it keeps its queue
// position instead. The update checks the type of every field it reads.
func (r *Rules) FinishLease(acked *EntrySet, lease any, now float64, keepPosition bool) bson.A {
	var stages bson.A
	var last bson.D
	if set := withoutAcked(acked); len(set) > 0 {
		stages, last = bson.A{op("$set", set)}, slices.Clone(dropEmptyDead)
	}
	if r.splitLeases { // must follow the acks, because the new lease depends on the first remaining entry
		stages = append(stages, r.finishSplitLease(lease, now)...)
	} else {
		last = append(last, e("lease", lease))
	}
	if len(last) > 0 {
		stages = append(stages, op("$set", last))
	}
	due := op("$max", bson.A{"$$next", timeOrNull("$lease.until")})
	if keepPosition {
		due = dueAtKeepingPosition(now)
		stages = slices.Insert(stages, 0, any(op("$set", op("due_at", op("$min", bson.A{"$due_at", timeOrNull("$lease.due")})))))
	}
	return append(stages, op("$set", r.dueFields(now, due)), recomputeStuckAt)
}

// ReleasedLease returns an expression for a lease with no holder, and without the attempt its claim added.
func (r *Rules) ReleasedLease(now float64) bson.D {
	return cond(and(r.headWasAttempted(), compare("$lease.attempts", "$gt", 1)),
		bson.D{
			e("until", now), e("attempts", op("$subtract", bson.A{"$lease.attempts", 1})), e("head", "$lease.head"),
			e("since", "$lease.since"), e("deaths", "$lease.deaths"), e("stuck", "$lease.stuck"), e("cause", "$lease.cause"),
			e("excused", "$lease.excused"),
		},
		NoLease)
}

// RetryLease returns an expression for a lease that has no holder and delays the execution until the given
// time. Claims treat it as held, so a commit cannot cancel the backoff. It records when the first entry began
// to fail.
//
// If failed is non-empty and does not include the first entry, the attempt is not counted: a handler may have
// acked its own entry and then returned an error.
func (r *Rules) RetryLease(now, until float64, cause string, failed []Key) bson.D {
	var names bson.A
	for _, k := range failed {
		names = append(names, k.headNames()...)
	}
	counts := or(len(names) == 0, op("$in", bson.A{r.headName(), names}))
	tried := let("tried", r.headWasAttempted(), bson.D{
		e("attempts", cond("$$tried", "$lease.attempts", 1)), e("excused", cond("$$tried", "$lease.excused", remove)),
		e("since", op("$min", bson.A{cond("$$tried", timeOrNull("$lease.since"), nil), now})),
		e("stuck", op("$min", bson.A{cond("$$tried", timeOrNull("$lease.stuck"), nil), now})),
	})
	return op("$mergeObjects", bson.A{
		bson.D{e("until", until), e("attempts", 0), e("head", r.headName()), e("cause", literal(cause))},
		cond(counts, tried, nil),
	})
}

// headWasAttempted returns an expression that tests whether lease.attempts refers to the first entry.
func (r *Rules) headWasAttempted() bson.D {
	return and(attemptsBelongTo(r.headName()), isCounter("$lease.attempts"))
}

// AckAll returns the filter and update that remove all pending entries and the lease. The filter matches only
// executions that have no timer and no pending entry outside entries; handlers may already have acked some.
// The update needs no pipeline, so it costs a quarter of FinishLease.
func (r *Rules) AckAll(entries *EntrySet, tokens []string) (filter, update bson.D) {
	filter = append(HeldByAny(entries.IDs(), tokens), e("dead.in_flight", op("$nin", tokens)))
	filter = append(filter, r.comparePending("$setIsSubset", entries)...)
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
