package document

import (
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// ackedTimersField records the paths of the timers that the lease holder has acked. A timer is identified
// only by path and time, so without this record a repeated ack could remove a new timer set under the same
// path. The record is removed with the lease.
const ackedTimersField = "lease.acked_timers"

// HasAckedTimerPath reports whether the document's lease records an ack for the path of any timer in keys.
func HasAckedTimerPath(doc bson.Raw, keys []Key) bool {
	return slices.ContainsFunc(keys, func(k Key) bool { return k.Kind == Timers && isAckedTimer(doc, k.Names[0]) })
}

func isAckedTimer(doc bson.Raw, name string) bool {
	acked, _ := rawbson.Field(rawbson.LookupNested(doc, "lease", "acked_timers"), name).BooleanOK()
	return acked
}

// notYetAcked returns an expression that is false if timer k was already acked under the current lease, in
// which case a timer stored under its path is a new one.
func (k Key) notYetAcked() any {
	if !k.Leased {
		return true
	}
	return compare("$"+ackedTimersField+"."+k.Names[0], "$ne", true)
}

// AckUpdate returns the update that removes delivered entries and keeps the lease. If record is true, it also
// records the acked timer paths in the lease, which takes space in the document.
func AckUpdate(keys []Key, record bool) bson.A {
	last := slices.Clone(dropEmptyDead)
	for _, name := range leasedTimerNames(keys) {
		if record {
			last = append(last, e(ackedTimersField+"."+name, true))
		}
	}
	return bson.A{op("$set", withoutAcked(entriesOf(keys...))), op("$set", last)}
}

// leasedTimerNames returns the distinct stored names of the leased timers in keys.
func leasedTimerNames(keys []Key) (names []string) {
	for _, k := range keys {
		if k.Kind == Timers && k.Leased && !slices.Contains(names, k.Names[0]) {
			names = append(names, k.Names[0])
		}
	}
	return names
}

// withoutAcked returns $set fields that remove the acked entries, including any that another caller has
// dead-lettered since the claim. Unless the result is empty, a dropEmptyDead stage must follow.
func withoutAcked(acked *EntrySet) (set bson.D) {
	for _, kind := range SequencedKinds {
		if seqs := acked.seqs(kind); seqs != nil {
			set = append(set, withoutSeqs(kind, seqs))
		}
	}
	if timers := acked.timers(); len(timers) > 0 {
		set = append(set, withoutTimers("timers", "$$this.v", timers))
		if slices.ContainsFunc(timers, func(k Key) bool { return k.Carried }) {
			set = append(set, withoutTimers("timers_carried", "$$this.v.at", timers))
		}
	}
	if len(set) == 0 {
		return nil
	}
	return append(set, withoutDeadLetters(and(compare("$$this.in_flight", "$eq", "$lease.token"), acked.matchesDeadLetter())))
}

func withoutSeqs(kind Kind, seqs any) bson.E {
	path := "$" + kind.Field()
	rest := filtered(path, not(op("$in", bson.A{"$$this.seq", seqs})))
	return e(kind.Field(), cond(op("$isArray", path), rest, path))
}

// withoutTimers returns a $set field that removes timers from field. timePath locates a timer's time within
// an element. A timer that has been reset to a different time is kept.
func withoutTimers(field, timePath string, timers []Key) bson.E {
	latest := math.Inf(-1)
	var matches bson.A
	for _, t := range timers {
		latest = max(latest, t.At)
		matches = append(matches, and(
			t.matchesTimerName(), isTime(timePath), compare(timePath, "$gte", t.At-TimeTolerance), compare(timePath, "$lte", t.At+TimeTolerance), t.notYetAcked(),
		))
	}
	acked := and(compare(timePath, "$lte", latest+TimeTolerance), op("$or", matches)) // cheap test first: thousands of later timers may be stored
	rest := op("$arrayToObject", filtered(op("$objectToArray", "$"+field), not(acked)))
	return e(field, cond(isDocument("$"+field), rest, "$"+field))
}

// matchesTimerName returns an expression that tests whether "$$this", a {k, v} pair, has the path of timer k.
func (k Key) matchesTimerName() bson.D { return op("$in", bson.A{"$$this.k", literal(k.Names)}) }
