package document

import (
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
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

// anyTimerExpr returns an expression that tests whether all conditions hold for any timer that s lists for the current document.
// The conditions can read the timer's fire time as $$timer.at, and its name as $$timer.name. The callback passed as name selects which
// form of the name is sent: the timer's path or its stored keys. Names can be too long to send both.
//
// A timer that has been acked under the current lease is left out. Otherwise a repeated ack could delete a new timer
// that was set under the same name.
func (s *EntrySet) anyTimerExpr(name func(Key) any, conditions ...any) bson.D {
	timers := s.entriesExpr(Timers, func(dst []byte, index string, k Key) []byte {
		timer := bson.D{e("name", name(k)), e("at", k.At)}
		if k.Leased {
			timer = append(timer, e("ack", bson.D{e("k", k.Names[0]), e("v", true)}))
		}
		return bsoncore.AppendDocumentElement(dst, index, rawbson.MustMarshal(timer))
	})
	recordedAcks := cond(isSubdocumentExpr("$"+ackedTimersField), op("$objectToArray", "$"+ackedTimersField), bson.A{})
	matches := and(append(conditions, not(op("$in", bson.A{"$$timer.ack", recordedAcks})))...)
	return op("$anyElementTrue", bson.A{op("$map", bson.D{e("input", timers), e("as", "timer"), e("in", matches)})})
}

// AckUpdate returns the update that removes delivered entries and keeps the lease. If record is true, the update also lists the
// acked timers in the lease (ackedTimersField). If the update is then resent, it skips those timers, and so cannot delete a new
// timer that has the same name and time.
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

// removeAckedEntries returns $set fields that remove delivered entries from the document. If Store.Bury dead-lettered an entry
// while its delivery was in flight, the fields remove that dead letter, because the delivery has succeeded after all. Unless the
// result is empty, the next stage must set removeDeadLetterFieldsIfEmpty.
func removeAckedEntries(acked *EntrySet) (set bson.D) {
	for _, kind := range SequencedKinds {
		if seqs := acked.seqNumbersExpr(kind); seqs != nil {
			set = append(set, removeEntriesBySeq(kind, seqs))
		}
	}
	if acked.has(Timers) {
		set = append(set, removeTimersFrom("timers", "$$this.v", acked))
	}
	for k := range acked.keys(Timers) {
		if k.Carried {
			set = append(set, removeTimersFrom("timers_carried", "$$this.v.at", acked))
			break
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

// removeTimersFrom returns a $set field that removes the timers in s from a subdocument, unless they have
// been rescheduled. timePath locates the fire time in each $objectToArray element, for example "$$this.v".
func removeTimersFrom(field, timePath string, s *EntrySet) bson.E {
	latest := math.Inf(-1)
	for k := range s.keys(Timers) {
		latest = max(latest, k.At)
	}
	acked := and(
		compare(timePath, "$lte", latest+TimeTolerance), // compare the time first, which is cheap: thousands of later timers may be stored
		isTimeExpr(timePath),
		s.anyTimerExpr(
			func(k Key) any { return k.Names },
			op("$in", bson.A{"$$this.k", "$$timer.name"}),
			compare(timePath, "$gte", op("$subtract", bson.A{"$$timer.at", TimeTolerance})),
			compare(timePath, "$lte", op("$add", bson.A{"$$timer.at", TimeTolerance})),
		),
	)
	rest := op("$arrayToObject", filterExpr(op("$objectToArray", "$"+field), not(acked)))
	return e(field, cond(isSubdocumentExpr("$"+field), rest, "$"+field))
}

// elementHasTimerNameExpr tests whether "$$this", a stored timer as listed by $objectToArray, has k's name.
func (k Key) elementHasTimerNameExpr() bson.D { return op("$in", bson.A{"$$this.k", literal(k.Names)}) }
