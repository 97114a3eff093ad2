package document

import (
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Key is where an entry stands in the document of its execution.
type Key struct {
	Kind  Kind
	Seq   int64    // of an event or a child
	Path  string   // of a timer
	Names []string // that a timer of the path may have in timers, the store's own first
	At    float64  // when the timer fires

	Carried bool // something went along with the timer
	Leased  bool // the entry was claimed under a lease
}

// Is reports whether both keys name the same entry.
func (k Key) Is(other Key) bool {
	return k.Kind == other.Kind && k.Seq == other.Seq && k.Path == other.Path && k.At == other.At
}

// NoLease is a lease that nobody holds and that nothing is known of.
const NoLease = remove

// HandOver is the update that ends the work under a lease: the acked entries go, and the lease
// becomes what the expression says. The execution is not due before the end of that lease, or with
// keepPlace stays where it is in the queue. Every field is behind a check of its type.
func (r *Rules) HandOver(acked *EntrySet, lease any, now float64, keepPlace bool) bson.A {
	var stages bson.A
	var last bson.D
	if set := withoutAcked(acked); len(set) > 0 {
		stages, last = bson.A{op("$set", set)}, slices.Clone(dropEmptyDead)
	}
	if r.passing { // after the acks: the lease looks at what is first then
		stages = append(stages, r.endSplit(lease, now)...)
	} else {
		last = append(last, e("lease", lease))
	}
	if len(last) > 0 {
		stages = append(stages, op("$set", last))
	}
	due := op("$max", bson.A{"$$owed", timeOrNull("$lease.until")})
	if keepPlace {
		due = inPlace(now)
		stages = slices.Insert(stages, 0, any(op("$set", op("due_at", op("$min", bson.A{"$due_at", timeOrNull("$lease.due")})))))
	}
	return append(stages, op("$set", r.dueFields(now, due)), findStuck)
}

// Released is a lease without a holder, from which the attempt is taken back that the claim has
// counted.
func (r *Rules) Released(now float64) bson.D {
	return cond(and(r.headIsTried(), compare("$lease.attempts", "$gt", 1)),
		bson.D{
			e("until", now), e("attempts", op("$subtract", bson.A{"$lease.attempts", 1})), e("head", "$lease.head"),
			e("since", "$lease.since"), e("deaths", "$lease.deaths"), e("stuck", "$lease.stuck"), e("cause", "$lease.cause"),
			e("excused", "$lease.excused"),
		},
		NoLease)
}

// Retried is a lease without a holder that keeps the execution back until a time. To a claim it
// looks like one that somebody holds, so that a commit cannot undo the backoff. It tells since when
// the first entry fails. The attempt does not count if that is none of the entries that may have failed:
// a handler may have consumed its own, and returned an error after that. No entries: it counts.
func (r *Rules) Retried(now, until float64, cause string, failed []Key) bson.D {
	var names bson.A
	for _, k := range failed {
		names = append(names, k.names()...)
	}
	counts := or(len(names) == 0, op("$in", bson.A{r.head(), names}))
	tried := let("tried", r.headIsTried(), bson.D{
		e("attempts", cond("$$tried", "$lease.attempts", 1)), e("excused", cond("$$tried", "$lease.excused", remove)),
		e("since", op("$min", bson.A{cond("$$tried", timeOrNull("$lease.since"), nil), now})),
		e("stuck", op("$min", bson.A{cond("$$tried", timeOrNull("$lease.stuck"), nil), now})),
	})
	return op("$mergeObjects", bson.A{
		bson.D{e("until", until), e("attempts", 0), e("head", r.head()), e("cause", literal(cause))},
		cond(counts, tried, nil),
	})
}

// headIsTried is whether the attempts in the lease are those of the entry that is first now.
func (r *Rules) headIsTried() bson.D {
	return and(isTried(r.head()), isNumber("$lease.attempts"))
}

// AckAll finds, of some executions, those that owe nothing but these entries, some of which their
// handlers may have consumed, and no timer. It leaves nothing that is owed, and no lease. As a classic
// update it costs a quarter of HandOver.
func (r *Rules) AckAll(entries *EntrySet, tokens []string) (filter, update bson.D) {
	filter = append(HeldByAny(entries.IDs(), tokens), e("dead.in_flight", op("$nin", tokens)))
	filter = append(filter, r.pendingIs("$setIsSubset", entries)...)
	var set bson.D
	for _, kind := range Numbered {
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

// OwedFields ships what StillOwes reads, and who holds the lease.
var OwedFields = bson.D{e("lease.token", 1), e("outbox.seq", 1), e("spawns.seq", 1), e("timers", 1)}

// StillOwes reports whether a document has one of the entries.
func StillOwes(doc bson.Raw, entries []Key) bool {
	for _, k := range entries {
		if k.isIn(doc) {
			return true
		}
	}
	return false
}

func (k Key) isIn(doc bson.Raw) bool {
	if k.Kind == Timers {
		return slices.ContainsFunc(k.Names, func(name string) bool {
			at, ok := ReadSeconds(rawbson.Within(doc, "timers", name))
			return ok && math.Abs(at-k.At) <= Nanosecond
		})
	}
	entries, _ := doc.Lookup(k.Kind.Field()).ArrayOK()
	for entry := range rawbson.Elements(bson.Raw(entries)) {
		if seq, ok := rawbson.WholeNumber(rawbson.Inside(entry.Value(), "seq")); ok && seq == k.Seq {
			return true
		}
	}
	return false
}
