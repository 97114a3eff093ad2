package document

import (
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// ackedTimersField lists the timers acked under the current lease. An ack deletes a fired timer, which is
// identified by its name (path) and fire time. A handler may then set an identical timer. If the ack's write
// is retried, the list keeps the retry from deleting the new timer.
const ackedTimersField = "lease.acked_timers"

// HasAckedTimerPath reports whether any timer in keys has the same name (path) as a timer that was acked
// under the current lease. Fire times are not compared.
func HasAckedTimerPath(doc bson.Raw, keys []Key) bool {
	return slices.ContainsFunc(keys, func(k Key) bool { return k.Kind == Timers && isAckedTimer(doc, k.Names[0]) })
}

func isAckedTimer(doc bson.Raw, name string) bool {
	acked, _ := rawbson.Field(rawbson.LookupNested(doc, "lease", "acked_timers"), name).BooleanOK()
	return acked
}

// timerNotYetAckedExpr tests that timer k has not been acked under the current lease. Without this test, a
// repeated ack could delete a new timer that was set under the same name after the first ack.
func (k Key) timerNotYetAckedExpr() any {
	if !k.Leased {
		return true
	}
	return compare("$"+ackedTimersField+"."+k.Names[0], "$ne", true)
}

// AckUpdate returns the update that removes delivered entries and keeps the lease. If record is true, the
// lease also lists the acked timers. A repeated ack skips those names, so a new timer with the same name
// survives.
func AckUpdate(keys []Key, record bool) bson.A {
	last := slices.Clone(removeDeadLetterFieldsIfEmpty)
	for _, name := range leasedTimerNames(keys) {
		if record {
			last = append(last, e(ackedTimersField+"."+name, true))
		}
	}
	return bson.A{op("$set", removeAckedEntries(newEntrySet(keys...))), op("$set", last)}
}

func leasedTimerNames(keys []Key) (names []string) {
	for _, k := range keys {
		if k.Kind == Timers && k.Leased && !slices.Contains(names, k.Names[0]) {
			names = append(names, k.Names[0])
		}
	}
	return names
}

// removeAckedEntries returns $set fields that remove delivered entries from the document. An entry that
// another caller dead-lettered during its delivery is removed from the dead letters. Unless the result is
// empty, the next stage must set removeDeadLetterFieldsIfEmpty.
func removeAckedEntries(acked *EntrySet) (set bson.D) {
	for _, kind := range SequencedKinds {
		if seqs := acked.seqNumbersExpr(kind); seqs != nil {
			set = append(set, removeEntriesBySeq(kind, seqs))
		}
	}
	if timers := acked.timerKeys(); len(timers) > 0 {
		set = append(set, removeTimersFrom("timers", "$$this.v", timers))
		if slices.ContainsFunc(timers, func(k Key) bool { return k.Carried }) {
			set = append(set, removeTimersFrom("timers_carried", "$$this.v.at", timers))
		}
	}
	if len(set) == 0 {
		return nil
	}
	return append(set, removeDeadLetters(and(compare("$$this.in_flight", "$eq", "$lease.token"), acked.matchesDeadLetterExpr())))
}

func removeEntriesBySeq(kind Kind, seqs any) bson.E {
	path := "$" + kind.Field()
	rest := filterExpr(path, not(op("$in", bson.A{"$$this.seq", seqs})))
	return e(kind.Field(), cond(op("$isArray", path), rest, path))
}

// removeTimersFrom returns a $set field that removes the given timers from a subdocument, unless they have
// been rescheduled. timePath locates the fire time in each $objectToArray element, for example "$$this.v".
func removeTimersFrom(field, timePath string, timers []Key) bson.E {
	latest := math.Inf(-1)
	var matches bson.A
	for _, t := range timers {
		latest = max(latest, t.At)
		matches = append(matches, and(
			t.elementHasTimerNameExpr(), isTimeExpr(timePath), compare(timePath, "$gte", t.At-TimeTolerance), compare(timePath, "$lte", t.At+TimeTolerance), t.timerNotYetAckedExpr(),
		))
	}
	acked := and(compare(timePath, "$lte", latest+TimeTolerance), op("$or", matches)) // compare the time first, which is cheap: thousands of later timers may be stored
	rest := op("$arrayToObject", filterExpr(op("$objectToArray", "$"+field), not(acked)))
	return e(field, cond(isSubdocumentExpr("$"+field), rest, "$"+field))
}

// elementHasTimerNameExpr tests whether "$$this", a stored timer as listed by $objectToArray, has k's name.
func (k Key) elementHasTimerNameExpr() bson.D { return op("$in", bson.A{"$$this.k", literal(k.Names)}) }
