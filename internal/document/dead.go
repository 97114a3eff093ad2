package document

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Dead letters stand in the array dead of the document. dead_at is since when there are some; it
// is absent where there are none, for the index.

// Burial says who buries an entry, and why.
type Burial struct {
	Cause    string
	Attempts int
	ByHolder bool // of the lease, or its handler
}

// Bury is the update that moves an entry, as it stands there, to the dead letters. If k is leased, due_at
// is left unchanged.
//
// The holder of a lease may still deliver an entry that somebody else buries. Such a letter has the
// lease's token in in_flight, and the holder's ack removes it.
func (r *Rules) Bury(k Key, b Burial, now float64) bson.A {
	letter := bson.D{e("kind", k.Kind.Name()), e("cause", literal(b.Cause)), e("attempts", max(b.Attempts, 0)), e("at", now)}
	if !b.ByHolder {
		letter = append(letter, e("in_flight", "$lease.token"))
	}
	var set bson.D
	if k.Kind == Timers {
		rest := withoutTimers("timers", "$$this.v", []Key{k})
		letter = append(letter, e("path", literal(k.Path)), e("fire_at", k.At), e("carried", k.carried()))
		set = bson.D{
			deadWith(cond(compare(rest.Value, "$ne", "$timers"), bson.A{letter}, bson.A{})), rest,
			withoutTimers("timers_carried", "$$this.v.at", []Key{k}),
		}
	} else {
		those := filtered(orEmptyArray("$"+k.Kind.Field()), compare("$$this.seq", "$eq", k.Seq))
		letter = append(letter, e("seq", k.Seq), e("entry", "$$this"))
		set = bson.D{deadWith(mapped(those, letter)), withoutSeqs(k.Kind, bson.A{k.Seq})}
	}
	stages := bson.A{op("$set", set), findDead(now)}
	if b.ByHolder { // a letter that somebody else has made of it stays now
		final := op("$unsetField", bson.D{e("field", "in_flight"), e("input", "$$this")})
		stages = append(stages, op("$set", op("dead", orElse(mapped("$dead", cond(and(isDocument("$$this"), entriesOf(k).hasLetter()), final, "$$this")), remove))))
	}
	if !k.Leased {
		stages = slices.Concat(bson.A{r.nameHead()}, stages, r.reschedule(now))
	}
	return stages
}

// reschedule follows a change of the pending entries by somebody who does not hold the lease.
func (r *Rules) reschedule(now float64) bson.A {
	return bson.A{r.dropStale(now, isNothing("$lease.token")), r.endPause(), r.Passing().whenDue(now), findStuck}
}

// nameHead says whose attempts those in the lease are, before another entry is the first: TakeRead leaves
// that open, and a holder that died has not said it.
func (r *Rules) nameHead() bson.D {
	named := op("$mergeObjects", bson.A{"$lease", op("head", r.head())})
	return op("$set", op("lease", cond(and(isDocument("$lease"), isNothing("$lease.head")), named, orElse("$lease", remove))))
}

// endPause ends a pause that keeps back the execution for an entry which is not the first any more. What
// is first by now was not tried. A lease that somebody holds stays.
func (r *Rules) endPause() bson.D {
	pauses := and(isNothing("$lease.token"), not(isTried(r.head())))
	return op("$set", op("lease", cond(pauses, remove, orElse("$lease", remove))))
}

// BuryMisfit is the update that moves a value which no entry can be read from to the dead
// letters. It is found by what it is, so that to do so again changes nothing.
func BuryMisfit(m Misfit, cause string, now float64) bson.A {
	field, path := m.Kind.Field(), "$"+m.Kind.Field()
	letter := bson.D{e("kind", m.Kind.Name()), e("field", m.Field), e("damaged", true), e("cause", literal(cause)), e("attempts", 0), e("at", now)}
	var letters, rest any
	switch {
	case m.Whole:
		sound, empty := isA(path, "array"), any(bson.A{})
		if m.Kind == Timers {
			sound, empty = isA(path, "object"), literal(bson.D{})
		}
		letters = cond(not(sound), bson.A{append(letter, e("value", path))}, bson.A{})
		rest = cond(not(sound), empty, path)
	case m.Kind == Timers:
		is := compare("$$this.k", "$eq", literal(m.Name))
		letters = mapped(filtered(timersArray, is), append(letter, e("path", literal(m.Name)), e("value", "$$this.v")))
		rest = op("$arrayToObject", filtered(timersArray, not(is)))
	default:
		is := compare("$$this", "$eq", literal(m.Value))
		letters = mapped(filtered(orEmptyArray(path), is), append(letter, e("value", "$$this")))
		rest = filtered(orEmptyArray(path), not(is))
	}
	return bson.A{op("$set", bson.D{deadWith(letters), e(field, rest)}), findDead(now)}
}

// BuryDocument is the filter and the update that take a document out of the index on due_at which is
// no execution, because its _id is no text.
func BuryDocument(id bson.RawValue, cause string, now float64) (filter bson.D, update bson.A) {
	letter := bson.D{e("kind", "damaged"), e("field", "_id"), e("cause", literal(cause)), e("attempts", 0), e("at", now)}
	return bson.D{e("_id", id), e("due_at", op("$exists", true))}, bson.A{op("$set", bson.D{deadWith(bson.A{letter}), e("due_at", remove)}), findDead(now)}
}

// deadWith adds letters to the dead ones. Where dead itself is no array, what stands there becomes
// a letter. findDead has to follow.
func deadWith(letters any) bson.E {
	damaged := bson.D{e("kind", "damaged"), e("field", "dead"), e("cause", "is not an array"), e("value", "$dead")}
	return e("dead", concat(cond(op("$isArray", "$dead"), "$dead", cond(isNull("$dead"), bson.A{}, bson.A{damaged})), letters))
}

// findDead makes dead_at true.
func findDead(now float64) bson.D {
	some := compare("$dead", "$ne", bson.A{})
	return op("$set", bson.D{e("dead", cond(some, "$dead", remove)), e("dead_at", cond(some, orElse("$dead_at", now), remove))})
}

// hasLetter is whether "$$this" is the dead letter of an entry in the set.
func (s *EntrySet) hasLetter() bson.D {
	var all bson.A
	for _, kind := range Numbered {
		if seqs := s.seqs(kind); seqs != nil {
			all = append(all, and(compare("$$this.kind", "$eq", kind.Name()), op("$in", bson.A{"$$this.seq", seqs})))
		}
	}
	for _, k := range s.timers() {
		all = append(all, and(compare("$$this.path", "$eq", literal(k.Path)), compare("$$this.fire_at", "$eq", k.At), k.notAckedBefore()))
	}
	return op("$or", all)
}

// withoutLetters removes the dead letters for which a condition holds. dropEmptyDead has to follow.
func withoutLetters(is any) bson.E {
	return e("dead", cond(op("$isArray", "$dead"), filtered("$dead", not(is)), "$dead"))
}

// dropEmptyDead removes dead and dead_at where no letter is left.
var dropEmptyDead = bson.D{
	e("dead", cond(compare("$dead", "$eq", bson.A{}), remove, "$dead")),
	e("dead_at", cond(compare("$dead", "$eq", bson.A{}), remove, "$dead_at")),
}

// Requeue finds the document that has the entry among its dead letters, and a field that it can
// go back to, and moves it there: an event or a child to its place in the order of numbers, a
// timer unless its path is armed again. Its attempts count from 1 again.
func (r *Rules) Requeue(k Key, now float64) (conditions bson.D, stages bson.A) {
	match := bson.D{e("kind", k.Kind.Name()), e("damaged", nil), e("seq", k.Seq), e("entry", op("$type", "object"))}
	is := and(compare("$$this.kind", "$eq", k.Kind.Name()), compare("$$this.seq", "$eq", k.Seq), compare("$$this.damaged", "$ne", true))
	kind := "array"
	if k.Kind == Timers {
		match = bson.D{e("kind", k.Kind.Name()), e("damaged", nil), e("path", k.Path), e("fire_at", k.At)}
		is = and(compare("$$this.kind", "$eq", k.Kind.Name()), compare("$$this.path", "$eq", literal(k.Path)), compare("$$this.fire_at", "$eq", k.At))
		kind = "object"
	}
	rest := filtered("$dead", not(is))
	none := compare(rest, "$eq", bson.A{})
	set := append(k.putBack(filtered("$dead", is)), e("dead", cond(none, remove, rest)), e("dead_at", cond(none, remove, "$dead_at")), forget(k.names()[0]))
	conditions = bson.D{e("dead", op("$elemMatch", match)), e("$expr", isNothingOr("$"+k.Kind.Field(), kind))}
	return conditions, append(bson.A{r.nameHead(), op("$set", set), forgetNested(k)}, r.reschedule(now)...)
}

// forget makes the attempts in the lease those of no entry, if they are those of the named one.
func forget(name any) bson.E {
	return e("lease", cond(compare("$lease.head", "$eq", name), op("$mergeObjects", bson.A{"$lease", op("head", ackedHead)}), orElse("$lease", remove)))
}

// putBack sets the field to what it holds with the entry of some letters.
func (k Key) putBack(letters bson.D) bson.D {
	if k.Kind == Timers {
		again := op("$anyElementTrue", bson.A{mapped(timersArray, k.isNamed())})
		back := bson.A{bson.D{e("k", literal(k.Names[0])), e("v", k.At)}}
		return bson.D{e("timers", op("$arrayToObject", concat(timersArray, cond(again, bson.A{}, back)))), k.carryBack(letters, again)}
	}
	return op(k.Kind.Field(), sorted(concat(orEmptyArray("$"+k.Kind.Field()), mapped(letters, "$$this.entry")), "seq"))
}

// IsBack finds a document to which the entry has gone back.
func (k Key) IsBack() bson.E {
	if k.Kind != Timers {
		return e(k.Kind.Field()+".seq", k.Seq)
	}
	there := bson.A{}
	for _, name := range k.Names {
		there = append(there, op("timers."+name, op("$exists", true)))
	}
	return e("$or", there)
}
