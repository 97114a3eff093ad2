package document

import (
	"strings"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Discard finds the document that has the entry among its dead letters, and removes the letter.
func Discard(k Key) (condition bson.E, update bson.A) {
	is := and(isDocument("$$this"), k.isListedAs())
	some := op("$anyElementTrue", bson.A{mapped(orEmptyArray("$dead"), is)})
	return e("$expr", some), bson.A{op("$set", bson.D{withoutLetters(is)}), op("$set", dropEmptyDead)}
}

// isListedAs is whether a listing shows the letter "$$this" as the entry k. Unlike hasLetter it also
// matches malformed entries, which a listing shows with zero values for what cannot be read.
func (k Key) isListedAs() bson.D {
	if k.Kind == Timers {
		path := any(compare(cond(isA("$$this.path", "string"), "$$this.path", ""), "$eq", literal(k.Path)))
		if strings.ContainsRune(k.Path, utf8.RuneError) { // the stored name may not be UTF-8
			path = or(path, compare("$$this.damaged", "$eq", true))
		}
		at := cond(isTime("$$this.fire_at"), "$$this.fire_at", float64(firstSecond))
		return and(compare("$$this.kind", "$eq", Timers.Name()), path, compare(at, "$eq", k.At))
	}
	kind := compare("$$this.kind", "$eq", Spawns.Name())
	if k.Kind == Outbox {
		kind = not(op("$in", bson.A{"$$this.kind", bson.A{Spawns.Name(), Timers.Name()}}))
	}
	whole := op("$convert", bson.D{e("input", "$$seq"), e("to", "long"), e("onError", 0), e("onNull", 0)})
	isWhole := and(isA("$$seq", "int", "long", "double"), compare("$$seq", "$eq", whole))
	seq := let("seq", orElse("$$this.entry.seq", "$$this.value.seq"), cond(isWhole, "$$seq", 0))
	return and(kind, compare(seq, "$eq", k.Seq))
}
