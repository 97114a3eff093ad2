package document

import (
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// A timer has no identity but its path and time, so a lease records the paths whose timers its holder
// has acked. A timer that is then armed under such a path is a new one, which no further ack under
// that lease removes. The record ends with the lease.
const ackedTimers = "lease.acked_timers"

// AckedTimerPaths reports whether the holder of a document's lease has acked a timer under the name of
// one of keys.
func AckedTimerPaths(doc bson.Raw, keys []Key) bool {
	return slices.ContainsFunc(keys, func(k Key) bool { return k.Kind == Timers && isAckedTimer(doc, k.Names[0]) })
}

func isAckedTimer(doc bson.Raw, name string) bool {
	acked, _ := rawbson.Inside(rawbson.Within(doc, "lease", "acked_timers"), name).BooleanOK()
	return acked
}

// notAckedBefore is whether the timer that k names is still the one that its lease carried.
func (k Key) notAckedBefore() any {
	if !k.Leased {
		return true
	}
	return compare("$"+ackedTimers+"."+k.Names[0], "$ne", true)
}

// Ack is the update by which the holder of a lease removes entries and keeps the lease. With record
// it notes their timers' paths in the lease, which needs some bytes.
func Ack(keys []Key, record bool) bson.A {
	last := slices.Clone(dropEmptyDead)
	for _, name := range leasedTimerNames(keys) {
		if record {
			last = append(last, e(ackedTimers+"."+name, true))
		}
	}
	return bson.A{op("$set", withoutAcked(entriesOf(keys...))), op("$set", last)}
}

// leasedTimerNames gives the stored names of the timers that were claimed, each once.
func leasedTimerNames(keys []Key) (names []string) {
	for _, k := range keys {
		if k.Kind == Timers && k.Leased && !slices.Contains(names, k.Names[0]) {
			names = append(names, k.Names[0])
		}
	}
	return names
}

// withoutAcked removes entries that the holder of a lease has delivered, also where somebody else has
// buried them meanwhile. It is empty for an empty set, else dropEmptyDead has to follow.
func withoutAcked(acked *EntrySet) (set bson.D) {
	for _, kind := range Numbered {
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
	return append(set, withoutLetters(and(compare("$$this.in_flight", "$eq", "$lease.token"), acked.hasLetter())))
}

func withoutSeqs(kind Kind, seqs any) bson.E {
	path := "$" + kind.Field()
	rest := filtered(path, not(op("$in", bson.A{"$$this.seq", seqs})))
	return e(kind.Field(), cond(op("$isArray", path), rest, path))
}

// withoutTimers leaves timers out of a field, in which they have their time at a path. Those go that
// still stand at their times: one that was armed anew meanwhile is another.
func withoutTimers(field, at string, timers []Key) bson.E {
	latest := math.Inf(-1)
	var those bson.A
	for _, t := range timers {
		latest = max(latest, t.At)
		those = append(those, and(
			t.isNamed(), isTime(at), compare(at, "$gte", t.At-Nanosecond), compare(at, "$lte", t.At+Nanosecond), t.notAckedBefore(),
		))
	}
	acked := and(compare(at, "$lte", latest+Nanosecond), op("$or", those)) // thousands may be armed for later
	rest := op("$arrayToObject", filtered(op("$objectToArray", "$"+field), not(acked)))
	return e(field, cond(isDocument("$"+field), rest, "$"+field))
}

// isNamed is whether "$$this", a timer as {k, v}, is of the same path.
func (k Key) isNamed() bson.D { return op("$in", bson.A{"$$this.k", literal(k.Names)}) }
