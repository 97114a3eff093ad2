package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Timers may overtake ("pass") an event or spawn that is backing off; "event" means both in this file. The
// lease is then split: it stores the attempts and backoff of the first event and of the first timer
// separately.
//
//	backing off:     {until: <past>, retry_at, attempts, head, ..., timer: {until, attempts, head, ...}}
//	event's attempt: {token, until, attempts, head, ..., timer: {...}}
//	timer's attempt: {token, until, attempts, head, ..., passed: {retry_at, attempts, head, ...}}
//
// The top level describes the entry being attempted, so attempts and crashes are counted as in any lease.
// Between attempts it describes the event, as claimers without split-lease support expect.
const (
	retryAtPath             = "$lease.retry_at"       // end of the event's backoff; lease.until would also delay timers
	overtakenEventStatePath = "$lease.passed"         // the event's attempts and backoff while a timer is delivered
	timerRetryStatePath     = "$lease.timer"          // the timer's attempts and backoff after it failed or crashed
	timerAttemptedLastPath  = "$lease.timer_was_last" // set after a timer's attempt, so that a due event goes next
)

// WithSplitLeases returns a copy of r whose updates handle leases that store separate backoffs for events and
// timers. Those updates are more expensive.
func (r *Rules) WithSplitLeases() *Rules {
	split := *r
	split.separateTimerBackoff = true
	return &split
}

// PassableRetryLease is like RetryLease, but the event's backoff does not delay timers.
func (r *Rules) PassableRetryLease(now, until float64, cause string, failed []Key) bson.D {
	return mergeObjects(r.RetryLease(now, now, cause, failed), op("retry_at", until))
}

// timerMayOvertakeBackoffFilter matches an execution with a due timer that has not failed, and that may fire
// while an event is backing off.
func timerMayOvertakeBackoffFilter(now float64) bson.D {
	return bson.D{e("lease.retry_at", op("$exists", true)), e("lease.timer", nil), e("timer_at", op("$lte", now))}
}

// nextTimerDeliveryExpr returns an expression for the later of the earliest timer's time and the end of that
// timer's backoff, or null if there is no timer.
func nextTimerDeliveryExpr(now any) bson.D {
	at := op("$min", bson.A{cond(timersAreDamagedExpr, now, nil), earliestTimerOrNullExpr})
	return letExpr("at", at, cond(compare("$$at", "$eq", nil), nil, op("$max", bson.A{"$$at", timeOrNullExpr(timerRetryStatePath + ".until")})))
}

// nextEventDeliveryExpr returns an expression for the later of now and the end of the event's backoff.
func nextEventDeliveryExpr(now any) bson.D {
	return op("$max", bson.A{now, timeOrNullExpr(retryAtPath)})
}

// claimUpdateWithTimerOvertaking is ClaimUpdate for a relay that fires timers while an event is backing off.
// Only a FullLease has space for both attempt counts, so a smaller lease is always taken for the event.
func (r *Rules) claimUpdateWithTimerOvertaking(now float64, t ClaimParams, token string, size LeaseSize) bson.A {
	// If a lease taken for a timer has expired, its state keeps a token as evidence of the crash. Store a
	// dummy token, so that the old holder cannot regain the lease when the timer is next attempted.
	crashed := mergeObjects("$lease", op("token", cond(leaseExpiredExpr, "expired", removeField)))
	stages := bson.A{restoreEventRetryStateStage(now, crashed), r.dropStaleRetryStateStage(now, true), op("$set", r.setDueTimeFields(now, op("$max", bson.A{dueAtKeepingQueuePositionExpr(now), activeLeaseEndExpr(now)})))}
	if size == FullLease {
		stages = append(stages, chooseTimerOrEventStage(now))
	}
	lease := append(r.newLeaseExpr(now, t, token), e("passed", subdocumentOrRemoveExpr(overtakenEventStatePath)), e("timer", subdocumentOrRemoveExpr(timerRetryStatePath)))
	return append(stages, r.grantLeaseStages(now, t, lease, size)...)
}

// chooseTimerOrEventStage returns a stage that prepares the lease for the timer, if the timer is to be
// attempted before the failed event. The two alternate while both are due, so neither starves.
func chooseTimerOrEventStage(now float64) bson.D {
	due := compare(ifNull(nextTimerDeliveryExpr(now), float64(maxUnixSeconds)), "$lte", now)
	timerIsNext := and(isTimeExpr(retryAtPath), due, or(compare(retryAtPath, "$gt", now), compare(timerAttemptedLastPath, "$ne", true)))
	return setLeaseStage(cond(timerIsNext, mergeObjects(subdocumentOrRemoveExpr(timerRetryStatePath), op("passed", withoutField("timer", "$lease"))), "$lease"))
}

// replaceLeaseKeepingOtherBackoff returns the stages that replace the lease with next. If the lease tracks
// both an event and a timer, the attempts and backoff of the one that was not attempted are kept.
func (r *Rules) replaceLeaseKeepingOtherBackoff(next any, now float64) bson.A {
	kept := cond(isDocument(overtakenEventStatePath), mergeObjects("$$next", op("passed", overtakenEventStatePath)),
		cond(isDocument(timerRetryStatePath), mergeObjects(op("until", now), "$$next", op("timer", timerRetryStatePath)), "$$next"))
	return bson.A{setLeaseStage(letExpr("next", next, kept)), restoreEventRetryStateStage(now, "$lease"), r.dropStaleRetryStateStage(now, true)}
}

// restoreEventRetryStateStage returns a stage that, after a timer's attempt, moves the event's attempts and
// backoff from lease.passed back to the top level of the lease.
func restoreEventRetryStateStage(now float64, timer any) bson.D {
	restored := mergeObjects(overtakenEventStatePath, bson.D{e("until", now), e("timer_was_last", true), e("timer", withoutField("passed", timer))})
	return setLeaseStage(cond(isDocument(overtakenEventStatePath), restored, "$lease"))
}

// dropStaleRetryStateStage returns a stage that, if when is true, discards the attempts and backoff of an
// event or timer that is no longer the next of its kind. It changes only leases that track the two
// separately. If no event is left, the timer's state becomes the lease.
func (r *Rules) dropStaleRetryStateStage(now float64, when any) bson.D {
	var pending bson.A
	for _, kind := range SequencedKinds {
		if r.Relayed.Has(kind) {
			pending = append(pending, hasEntriesExpr(kind.Field()))
		}
	}
	current := and(isTimeExpr(timerRetryStatePath+".until"), or(isUnset(timerRetryStatePath+".head"), compare(timerRetryStatePath+".head", "$eq", firstTimerNameExpr)))
	event := cond(attemptsBelongToEntryExpr(r.firstEntryNameExpr()), withoutField("timer", "$lease"), cond(isDocument("$$timer"), op("until", now), removeField))
	both := letExpr("event", event, cond(isDocument("$$event"), mergeObjects("$$event", op("timer", "$$timer")), removeField))
	split := and(when, isDocument("$lease"), not(and(isUnset(retryAtPath), isUnset(timerRetryStatePath))))
	return setLeaseStage(cond(split, letExpr("timer", cond(current, timerRetryStatePath, removeField), cond(op("$or", pending), both, "$$timer")), "$lease"))
}

// resetNestedAttemptCountStage discards an attempt count of entry k stored in lease.passed or lease.timer.
func resetNestedAttemptCountStage(k Key) bson.D {
	field := "passed"
	if k.Kind == Timers {
		field = "timer"
	}
	state := "$lease." + field
	reset := mergeObjects("$lease", op(field, mergeObjects(state, op("head", removedEntryName))))
	return setLeaseStage(cond(compare(state+".head", "$eq", k.entryNameExprs()[0]), reset, "$lease"))
}

func setLeaseStage(to bson.D) bson.D             { return op("$set", op("lease", to)) }
func subdocumentOrRemoveExpr(path string) bson.D { return cond(isDocument(path), path, removeField) }
func mergeObjects(documents ...any) bson.D       { return op("$mergeObjects", bson.A(documents)) }
func withoutField(field string, doc any) bson.D {
	return op("$unsetField", bson.D{e("field", field), e("input", doc)})
}

// IsSplit reports whether a document's lease tracks the backoffs of events and timers separately.
func IsSplit(doc bson.Raw) bool {
	return !rawbson.IsMissing(rawbson.LookupNested(doc, "lease", "retry_at")) || !rawbson.IsMissing(rawbson.LookupNested(doc, "lease", "timer"))
}

// PassedLease returns the attempts and backoff of the failed event that a timer is overtaking. ok is false if
// the lease was not taken for such a timer.
func PassedLease(doc bson.Raw) (l Lease, ok bool) {
	passed := rawbson.LookupNested(doc, "lease", "passed")
	return readLease(passed), passed.Type == bson.TypeEmbeddedDocument
}

// ReadWork returns the entries that can be delivered at now. For a document read with LeasedFields, these are
// the entries that its lease was taken for; otherwise, those that are not backing off.
func (r *Rules) ReadWork(doc bson.Raw, now float64) Work {
	lease := doc.Lookup("lease")
	if lease.Type != bson.TypeEmbeddedDocument {
		return r.ReadPending(doc, now)
	}
	timer, passed := rawbson.Field(lease, "timer"), rawbson.Field(lease, "passed")
	claimed, _ := doc.Lookup("claimed").BooleanOK()
	switch {
	case !claimed:
		return r.limitedToEntryKinds(!isFutureTime(rawbson.Field(lease, "retry_at"), now), !isFutureTime(rawbson.Field(timer, "until"), now)).ReadPending(doc, now)
	case passed.Type == bson.TypeEmbeddedDocument:
		// Deliver one timer at a time. Its handler may remove the failing event, and the remaining events
		// must then be delivered before the next timer.
		w := r.OnlyTimers().ReadPending(doc, now)
		passed := r.limitedToEntryKinds(true, false).ReadPending(doc, now)
		w.Timers, w.More, w.Split, w.Passed = w.Timers[:min(len(w.Timers), 1)], true, true, &passed
		return w
	case timer.Type == bson.TypeEmbeddedDocument:
		w := r.limitedToEntryKinds(true, false).ReadPending(doc, now)
		w.More, w.Split = true, true
		return w
	}
	return r.readLeftoverEntries(doc, now, rawbson.Field(lease, "round"))
}

// OnlyTimers returns a copy of r for which ReadPending ignores events and spawns.
func (r *Rules) OnlyTimers() *Rules { return r.limitedToEntryKinds(false, true) }

// limitedToEntryKinds returns a copy of r that ignores events and spawns unless events is true, and timers
// unless timers is true.
func (r *Rules) limitedToEntryKinds(events, timers bool) *Rules {
	limited := *r
	if !events {
		limited.Relayed &= 1 << Timers
	}
	if !timers {
		limited.Relayed &^= 1 << Timers
	}
	return &limited
}

func isFutureTime(v bson.RawValue, now float64) bool {
	at, ok := ReadSeconds(v)
	return ok && at > now
}
