package document

import (
	"slices"
	"strings"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Dead letters are stored in the document's dead array. dead_at is the time at which the array became
// non-empty. It is absent if there are no dead letters, which keeps the partial index small.
//
// A dead letter is {kind, cause, attempts, at}. An event or spawn adds seq and entry, and a timer adds path, fire_at and perhaps carried.
// A malformed entry instead adds damaged: true, field and the original value. Bury explains the optional in_flight.

// BuryParams describes why, and by whom, an entry is dead-lettered.
type BuryParams struct {
	Cause    string
	Attempts int
	ByHolder bool // the caller is the lease holder or its handler
}

// Bury returns the update that moves entry k to the dead letters. It recomputes due_at unless k is leased.
func (r *Rules) Bury(k Key, params BuryParams, now float64) bson.A {
	letter := bson.D{e("kind", k.Kind.Name()), e("cause", literal(params.Cause)), e("attempts", max(params.Attempts, 0)), e("at", now)}
	// The lease holder may be delivering the entry right now. Tag the dead letter with the holder's token. If
	// the delivery succeeds, the holder's ack removes the dead letter that has its token.
	if !params.ByHolder {
		letter = append(letter, e("in_flight", "$lease.token"))
	}
	var set bson.D
	if k.Kind == Timers {
		rest := removeTimersFrom("timers", "$$this.v", newEntrySet(k))
		letter = append(letter, e("path", literal(k.Path)), e("fire_at", k.At), e("carried", k.timerMetadataExpr()))
		set = bson.D{
			addDeadLetters(cond(compare(rest.Value, "$ne", "$timers"), bson.A{letter}, bson.A{})), rest,
			removeTimersFrom("timers_carried", "$$this.v.at", newEntrySet(k)),
		}
	} else {
		matches := filterExpr(orEmptyArray("$"+k.Kind.Field()), compare("$$this.seq", "$eq", k.Seq))
		letter = append(letter, e("seq", k.Seq), e("entry", r.markBuriedExpr("$$this")))
		set = bson.D{addDeadLetters(mapExpr(matches, letter)), removeEntriesBySeq(k.Kind, bson.A{k.Seq})}
	}
	stages := bson.A{op("$set", set), recomputeDeadAtStage(now)}
	// Another caller may have dead-lettered the entry during its delivery. That dead letter has an in_flight tag, which lets the
	// holder's ack delete it. The holder is dead-lettering the entry too, so remove the tag to make the dead letter permanent.
	if params.ByHolder {
		permanent := withoutField("in_flight", "$$this")
		stages = append(stages, op("$set", op("dead", ifNull(mapExpr("$dead", cond(and(isSubdocumentExpr("$$this"), newEntrySet(k).matchesDeadLetterExpr()), permanent, "$$this")), removeField))))
	}
	if !k.Leased {
		stages = slices.Concat(bson.A{r.stageToStoreNextEntryIDInLease()}, stages, r.updateBackoffAndDueAtStages(now))
	}
	return stages
}

// updateBackoffAndDueAtStages returns the stages that correct the retry delay and due_at after an entry was
// dead-lettered or requeued by a caller that does not hold the lease.
func (r *Rules) updateBackoffAndDueAtStages(now float64) bson.A {
	return append(bson.A{saveRevokedLeaseStage, r.stageToResetRetryIfEntryChanged(now, hasNoHolderExpr), r.endBackoffOfRemovedEntryStage()}, r.rescheduleStages(now)...)
}

// stageToStoreNextEntryIDInLease returns a stage that sets lease.head, if it is absent, to the ID of the first pending entry. The
// stage must precede any change to the entries. Without lease.head, the attempt count applies to whichever entry is first, so
// dead-lettering a failing event would pass its attempts on to the next event.
func (r *Rules) stageToStoreNextEntryIDInLease() bson.D {
	pinned := op("$mergeObjects", bson.A{"$lease", op("head", r.nextEntryToDeliverIDExpr())})
	return op("$set", op("lease", cond(and(isSubdocumentExpr("$lease"), isUnset("$lease.head")), pinned, ifNull("$lease", removeField))))
}

// endBackoffOfRemovedEntryStage returns a stage that ends a backoff if the entry that failed is not the first pending entry any
// more. Otherwise the new first entry would wait for a retry although it has never failed. A lease that has a holder is left
// unchanged.
func (r *Rules) endBackoffOfRemovedEntryStage() bson.D {
	stale := and(hasNoHolderExpr, not(attemptsBelongToEntryExpr(r.nextEntryToDeliverIDExpr())))
	return op("$set", op("lease", cond(stale, removeField, ifNull("$lease", removeField))))
}

// BuryMalformed returns the update that moves a malformed entry to the dead letters. The entry is matched by
// value, so the update is idempotent.
func BuryMalformed(entry MalformedEntry, cause string, now float64) bson.A {
	field := entry.Kind.Field()
	path := "$" + entry.Kind.Field()
	letter := bson.D{e("kind", entry.Kind.Name()), e("field", entry.Field), e("damaged", true), e("cause", literal(cause)), e("attempts", 0), e("at", now)}
	var letters, rest any
	switch {
	case entry.WholeField:
		valid := hasType(path, "array")
		empty := any(bson.A{})
		if entry.Kind == Timers {
			valid = hasType(path, "object")
			empty = literal(bson.D{})
		}
		letters = cond(not(valid), bson.A{append(letter, e("value", path))}, bson.A{})
		rest = cond(not(valid), empty, path)
	case entry.Kind == Timers:
		matches := compare("$$this.k", "$eq", literal(entry.Name))
		letters = mapExpr(filterExpr(timersArrayExpr, matches), append(letter, e("path", literal(entry.Name)), e("value", "$$this.v")))
		rest = op("$arrayToObject", filterExpr(timersArrayExpr, not(matches)))
	default:
		matches := compare("$$this", "$eq", literal(entry.Value))
		letters = mapExpr(filterExpr(orEmptyArray(path), matches), append(letter, e("value", "$$this")))
		rest = filterExpr(orEmptyArray(path), not(matches))
	}
	return bson.A{op("$set", bson.D{addDeadLetters(letters), e(field, rest)}), recomputeDeadAtStage(now)}
}

// BuryInvalidID returns the filter and update for a document whose _id is not a valid execution ID. The
// update adds a dead letter and removes the document from the due_at index.
func BuryInvalidID(id bson.RawValue, cause string, now float64) (filter bson.D, update bson.A) {
	letter := bson.D{e("kind", "damaged"), e("field", "_id"), e("cause", literal(cause)), e("attempts", 0), e("at", now)}
	return bson.D{e("_id", id), e("due_at", op("$exists", true))}, bson.A{op("$set", bson.D{addDeadLetters(bson.A{letter}), e("due_at", removeField)}), recomputeDeadAtStage(now)}
}

// addDeadLetters returns a $set field that appends dead letters to the document. The next stage must be
// recomputeDeadAtStage.
func addDeadLetters(letters any) bson.E {
	// If the stored field is not an array, keep its damaged value as one more dead letter.
	damaged := bson.D{e("kind", "damaged"), e("field", "dead"), e("cause", "is not an array"), e("value", "$dead")}
	return e("dead", concatArrays(cond(op("$isArray", "$dead"), "$dead", cond(isNullOrMissingExpr("$dead"), bson.A{}, bson.A{damaged})), letters))
}

func recomputeDeadAtStage(now float64) bson.D {
	nonEmpty := compare("$dead", "$ne", bson.A{})
	return op("$set", bson.D{e("dead", cond(nonEmpty, "$dead", removeField)), e("dead_at", cond(nonEmpty, ifNull("$dead_at", now), removeField))})
}

// matchesDeadLetterExpr returns an expression that tests whether "$$this" is the dead letter of an entry in s.
func (s *EntrySet) matchesDeadLetterExpr() bson.D {
	var all bson.A
	for _, kind := range SequencedKinds {
		if seqs := s.seqNumbersExpr(kind); seqs != nil {
			all = append(all, and(compare("$$this.kind", "$eq", kind.Name()), op("$in", bson.A{"$$this.seq", seqs})))
		}
	}
	if s.has(Timers) {
		path := func(k Key) any { return k.Path }
		all = append(all, s.anyTimerExpr(path, compare("$$this.path", "$eq", "$$timer.name"), compare("$$this.fire_at", "$eq", "$$timer.at")))
	}
	return op("$or", all)
}

// removeDeadLetters returns a $set field that removes the matching dead letters. A stage with
// removeDeadLetterFieldsIfEmpty must follow.
func removeDeadLetters(matches any) bson.E {
	return e("dead", cond(op("$isArray", "$dead"), filterExpr("$dead", not(matches)), "$dead"))
}

var removeDeadLetterFieldsIfEmpty = bson.D{
	e("dead", cond(compare("$dead", "$eq", bson.A{}), removeField, "$dead")),
	e("dead_at", cond(compare("$dead", "$eq", bson.A{}), removeField, "$dead_at")),
}

// Requeue returns the conditions and update that turn the dead letter of entry k back into a pending entry.
// The entry's attempt count restarts. An event or spawn is inserted in sequence order. A timer is not
// restored if a new timer has taken its path. The conditions fail if the dead letter is missing or if the
// field that receives the entry is damaged.
func (r *Rules) Requeue(k Key, now float64) (conditions bson.D, stages bson.A) {
	match := bson.D{e("kind", k.Kind.Name()), e("damaged", nil), e("seq", k.Seq), e("entry", op("$type", "object"))}
	matches := and(compare("$$this.kind", "$eq", k.Kind.Name()), compare("$$this.seq", "$eq", k.Seq), compare("$$this.damaged", "$ne", true))
	fieldType := "array"
	if k.Kind == Timers {
		match = bson.D{e("kind", k.Kind.Name()), e("damaged", nil), e("path", k.Path), e("fire_at", k.At)}
		matches = and(compare("$$this.kind", "$eq", k.Kind.Name()), compare("$$this.path", "$eq", literal(k.Path)), compare("$$this.fire_at", "$eq", k.At))
		fieldType = "object"
	}
	rest := filterExpr("$dead", not(matches))
	none := compare(rest, "$eq", bson.A{})
	set := append(r.fieldsToRequeueDeadLetter(k, filterExpr("$dead", matches)),
		e("dead", cond(none, removeField, rest)), e("dead_at", cond(none, removeField, "$dead_at")),
		resetAttemptCount(k.entryIDSpellingExprs()[0]))
	conditions = bson.D{e("dead", op("$elemMatch", match)), e("$expr", isUnsetOrType("$"+k.Kind.Field(), fieldType))}
	stages = bson.A{r.stageToStoreNextEntryIDInLease(), op("$set", set), stageToResetSavedEntryAttempts(k)}
	return conditions, append(stages, r.updateBackoffAndDueAtStages(now)...)
}

// CanRequeue reports whether a stored dead letter, whose entry is k, meets the conditions that Requeue puts on it.
func CanRequeue(letter bson.Raw, k Key) bool {
	kind, _ := letter.Lookup("kind").StringValueOK()
	damaged := letter.Lookup("damaged").Type
	hasEntry := k.Kind == Timers || letter.Lookup("entry").Type == bson.TypeEmbeddedDocument
	return kind == k.Kind.Name() && (damaged == 0 || damaged == bson.TypeNull) && hasEntry
}

func resetAttemptCount(entryID any) bson.E {
	reset := op("$mergeObjects", bson.A{"$lease", op("head", idMatchingNoEntry)})
	return e("lease", cond(compare("$lease.head", "$eq", entryID), reset, ifNull("$lease", removeField)))
}

func (r *Rules) fieldsToRequeueDeadLetter(k Key, letters bson.D) bson.D {
	if k.Kind == Timers {
		pathInUse := op("$anyElementTrue", bson.A{mapExpr(timersArrayExpr, k.elementHasTimerNameExpr())})
		restored := bson.A{bson.D{e("k", literal(k.Names[0])), e("v", k.At)}}
		return bson.D{e("timers", op("$arrayToObject", concatArrays(timersArrayExpr, cond(pathInUse, bson.A{}, restored)))), k.requeuedTimerMetadataField(letters, pathInUse)}
	}
	restored := mapExpr(letters, r.markBuriedExpr("$$this.entry"))
	return op(k.Kind.Field(), sortArrayExpr(concatArrays(orEmptyArray("$"+k.Kind.Field()), restored), "seq"))
}

// markBuriedExpr returns an expression for an event or spawn with the field "buried" set to true, which WasBuried reads. Without
// CountsEveryAttempt, the entry is unchanged. Both Bury and Requeue set the field, so that the entry has it even if a store without
// CountsEveryAttempt performs one of the two, or an older dead letter lacks it.
func (r *Rules) markBuriedExpr(entry string) any {
	if !r.CountsEveryAttempt {
		return entry
	}
	return mergeObjects(entry, op("buried", true))
}

// WasBuried reports whether an entry was once a dead letter. If so, its attempt count has restarted, and a handler may have run
// before attempt 1; see Rules.CountsEveryAttempt. Any value of the field "buried" counts, even null, to agree with the $exists in
// FastClaim's filter.
func WasBuried(entry bson.Raw) bool { return entry.Lookup("buried").Type != 0 }

// RequeuedCondition matches a document in which entry k is pending again.
func (k Key) RequeuedCondition() bson.E {
	if k.Kind != Timers {
		return e(k.Kind.Field()+".seq", k.Seq)
	}
	exists := bson.A{}
	for _, name := range k.Names {
		exists = append(exists, op("timers."+name, op("$exists", true)))
	}
	return e("$or", exists)
}

// Discard returns the condition and update that delete the dead letter of entry k.
func Discard(k Key) (condition bson.E, update bson.A) {
	matches := and(isSubdocumentExpr("$$this"), k.matchesPossiblyDamagedDeadLetterExpr())
	found := op("$anyElementTrue", bson.A{mapExpr(orEmptyArray("$dead"), matches)})
	return e("$expr", found), bson.A{op("$set", bson.D{removeDeadLetters(matches)}), op("$set", removeDeadLetterFieldsIfEmpty)}
}

// matchesPossiblyDamagedDeadLetterExpr tests whether "$$this" is the dead letter of entry k.
// Store.DeadLetters lists an unreadable sequence number, timer name or fire time as its zero value. The
// expression also reads such a field as its zero value, so that a damaged dead letter from that list still
// matches.
func (k Key) matchesPossiblyDamagedDeadLetterExpr() bson.D {
	if k.Kind == Timers {
		path := any(compare(cond(hasType("$$this.path", "string"), "$$this.path", ""), "$eq", literal(k.Path)))
		// The call that lists dead letters replaces invalid UTF-8 in a timer's name, so k.Path may differ
		// from the stored name. Any damaged timer with the same fire time then also counts as a match.
		if strings.ContainsRune(k.Path, utf8.RuneError) {
			path = or(path, compare("$$this.damaged", "$eq", true))
		}
		at := cond(isTimeExpr("$$this.fire_at"), "$$this.fire_at", float64(minUnixSeconds))
		return and(compare("$$this.kind", "$eq", Timers.Name()), path, compare(at, "$eq", k.At))
	}
	kind := compare("$$this.kind", "$eq", Spawns.Name())
	if k.Kind == Outbox {
		kind = not(op("$in", bson.A{"$$this.kind", bson.A{Spawns.Name(), Timers.Name()}}))
	}
	whole := op("$convert", bson.D{e("input", "$$seq"), e("to", "long"), e("onError", 0), e("onNull", 0)})
	isWhole := and(hasType("$$seq", "int", "long", "double"), compare("$$seq", "$eq", whole))
	seq := letExpr("seq", ifNull("$$this.entry.seq", "$$this.value.seq"), cond(isWhole, "$$seq", 0))
	return and(kind, compare(seq, "$eq", k.Seq))
}
