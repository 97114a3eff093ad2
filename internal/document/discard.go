package document

import (
	"strings"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Discard returns the condition and update that delete the dead letter of entry k.
func Discard(k Key) (condition bson.E, update bson.A) {
	matches := and(isDocument("$$this"), k.matchesListedDeadLetter())
	found := op("$anyElementTrue", bson.A{mapped(orEmptyArray("$dead"), matches)})
	return e("$expr", found), bson.A{op("$set", bson.D{withoutDeadLetters(matches)}), op("$set", dropEmptyDead)}
}

// matchesListedDeadLetter returns an expression that tests whether a listing shows the dead letter "$$this"
// as entry k. Unlike matchesDeadLetter, it also matches malformed entries, whose unreadable fields are listed
// as zero values.
func (k Key) matchesListedDeadLetter() bson.D {
	if k.Kind == Timers {
		path := any(compare(cond(hasType("$$this.path", "string"), "$$this.path", ""), "$eq", literal(k.Path)))
		if strings.ContainsRune(k.Path, utf8.RuneError) { // the stored name may not be UTF-8
			path = or(path, compare("$$this.damaged", "$eq", true))
		}
		at := cond(isTime("$$this.fire_at"), "$$this.fire_at", float64(minUnixSeconds))
		return and(compare("$$this.kind", "$eq", Timers.Name()), path, compare(at, "$eq", k.At))
	}
	kind := compare("$$this.kind", "$eq", Spawns.Name())
	if k.Kind == Outbox {
		kind = not(op("$in", bson.A{"$$this.kind", bson.A{Spawns.Name(), Timers.Name()}}))
	}
	whole := op("$convert", bson.D{e("input", "$$seq"), e("to", "long"), e("onError", 0), e("onNull", 0)})
	isWhole := and(hasType("$$seq", "int", "long", "double"), compare("$$seq", "$eq", whole))
	seq := let("seq", orElse("$$this.entry.seq", "$$this.value.seq"), cond(isWhole, "$$seq", 0))
	return and(kind, compare(seq, "$eq", k.Seq))
}
