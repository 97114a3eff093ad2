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
	retryAtPath      = "$lease.retry_at"       // end of the event's backoff; lease.until would also delay timers
	passedStatePath  = "$lease.passed"         // the event's state during a timer's attempt
	timerStatePath   = "$lease.timer"          // the timer's state after it failed or crashed
	timerWasLastPath = "$lease.timer_was_last" // if both are due, the event is attempted next
)

// WithSplitLeases returns a copy of r whose updates handle split leases. Those updates are more expensive.
func (r *Rules) WithSplitLeases() *Rules {
	split := *r
	split.splitLeases = true
	return &split
}

// PassableRetryLease is like RetryLease, but the event's backoff does not delay timers.
func (r *Rules) PassableRetryLease(now, until float64, cause string, failed []Key) bson.D {
	return mergeObjects(r.RetryLease(now, now, cause, failed), op("retry_at", until))
}

// timerMayPass matches an execution with a due timer that may overtake a backoff and has not itself failed.
func timerMayPass(now float64) bson.D {
	return bson.D{e("lease.retry_at", op("$exists", true)), e("lease.timer", nil), e("timer_at", op("$lte", now))}
}

// nextTimerDelivery returns an expression for the time at which the first timer is due, including its backoff
// in a split lease, or null if there is no timer.
func nextTimerDelivery(now any) bson.D {
	at := op("$min", bson.A{cond(timersAreDamaged, now, nil), earliestTimerOrNull})
	return let("at", at, cond(compare("$$at", "$eq", nil), nil, op("$max", bson.A{"$$at", timeOrNull(timerStatePath + ".until")})))
}

// nextEventDelivery returns an expression for the later of now and the end of the event's backoff.
func nextEventDelivery(now any) bson.D { return op("$max", bson.A{now, timeOrNull(retryAtPath)}) }

// splitClaimUpdate is ClaimUpdate for a relay that lets timers overtake events. A compact or minimal lease
// has no space for two states, so it is always taken for the event.
func (r *Rules) splitClaimUpdate(now float64, t ClaimParams, token string, size LeaseSize) bson.A {
	// An expired timer lease keeps a token as evidence of the crash. Replace the token, so that the old
	// holder does not regain the lease when that state returns to the top level.
	crashed := mergeObjects("$lease", op("token", cond(leaseExpired, "expired", remove)))
	stages := bson.A{restoreEventState(now, crashed), r.dropStaleState(now, true), op("$set", r.dueFields(now, op("$max", bson.A{dueAtKeepingPosition(now), heldUntil(now)})))}
	if size == FullLease {
		stages = append(stages, chooseTimer(now))
	}
	lease := append(r.newLease(now, t, token), e("passed", documentOrRemove(passedStatePath)), e("timer", documentOrRemove(timerStatePath)))
	return append(stages, r.grantLease(now, t, lease, size)...)
}

// chooseTimer returns a stage that moves the timer's state to the top level if the timer is to be attempted
// next. The timer and the event alternate while both are due, so neither starves.
func chooseTimer(now float64) bson.D {
	due := compare(orElse(nextTimerDelivery(now), float64(maxUnixSeconds)), "$lte", now)
	timerIsNext := and(isTime(retryAtPath), due, or(compare(retryAtPath, "$gt", now), compare(timerWasLastPath, "$ne", true)))
	return setLease(cond(timerIsNext, mergeObjects(documentOrRemove(timerStatePath), op("passed", withoutField("timer", "$lease"))), "$lease"))
}

// finishSplitLease returns the stages that replace a possibly split lease with next, keeping the state of the
// entry that was not attempted.
func (r *Rules) finishSplitLease(next any, now float64) bson.A {
	kept := cond(isDocument(passedStatePath), mergeObjects("$$next", op("passed", passedStatePath)),
		cond(isDocument(timerStatePath), mergeObjects(op("until", now), "$$next", op("timer", timerStatePath)), "$$next"))
	return bson.A{setLease(let("next", next, kept)), restoreEventState(now, "$lease"), r.dropStaleState(now, true)}
}

// restoreEventState returns a stage that moves the event's state to the top level after a timer's attempt.
func restoreEventState(now float64, timer any) bson.D {
	restored := mergeObjects(passedStatePath, bson.D{e("until", now), e("timer_was_last", true), e("timer", withoutField("passed", timer))})
	return setLease(cond(isDocument(passedStatePath), restored, "$lease"))
}

// dropStaleState returns a stage that, if when is true, removes from a split lease the state and backoff of
// an entry that is no longer the first of its kind. If no event is left, the timer's state becomes the lease.
func (r *Rules) dropStaleState(now float64, when any) bson.D {
	var pending bson.A
	for _, kind := range SequencedKinds {
		if r.Relayed.Has(kind) {
			pending = append(pending, hasEntries(kind.Field()))
		}
	}
	current := and(isTime(timerStatePath+".until"), or(isUnset(timerStatePath+".head"), compare(timerStatePath+".head", "$eq", firstTimerName)))
	event := cond(attemptsBelongTo(r.headName()), withoutField("timer", "$lease"), cond(isDocument("$$timer"), op("until", now), remove))
	both := let("event", event, cond(isDocument("$$event"), mergeObjects("$$event", op("timer", "$$timer")), remove))
	split := and(when, isDocument("$lease"), not(and(isUnset(retryAtPath), isUnset(timerStatePath))))
	return setLease(cond(split, let("timer", cond(current, timerStatePath, remove), cond(op("$or", pending), both, "$$timer")), "$lease"))
}

// resetNestedAttempts is resetAttempts for the nested state of a split lease.
func resetNestedAttempts(k Key) bson.D {
	field := "passed"
	if k.Kind == Timers {
		field = "timer"
	}
	state := "$lease." + field
	reset := mergeObjects("$lease", op(field, mergeObjects(state, op("head", ackedHead))))
	return setLease(cond(compare(state+".head", "$eq", k.headNames()[0]), reset, "$lease"))
}

func setLease(to bson.D) bson.D            { return op("$set", op("lease", to)) }
func documentOrRemove(path string) bson.D  { return cond(isDocument(path), path, remove) }
func mergeObjects(documents ...any) bson.D { return op("$mergeObjects", bson.A(documents)) }
func withoutField(field string, doc any) bson.D {
	return op("$unsetField", bson.D{e("field", field), e("input", doc)})
}

// IsSplit reports whether a document's lease tracks the backoffs of events and timers separately.
func IsSplit(doc bson.Raw) bool {
	return !rawbson.IsMissing(rawbson.LookupNested(doc, "lease", "retry_at")) || !rawbson.IsMissing(rawbson.LookupNested(doc, "lease", "timer"))
}

// PassedLease returns the state of the event that a timer is overtaking. ok is false if the lease was not
// taken for such a timer.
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
		return r.onlyKinds(!isAfter(rawbson.Field(lease, "retry_at"), now), !isAfter(rawbson.Field(timer, "until"), now)).ReadPending(doc, now)
	case passed.Type == bson.TypeEmbeddedDocument:
		// Deliver one timer at a time: its handler may withdraw the failing event, and the remaining events
		// then go before the next timer.
		w := r.OnlyTimers().ReadPending(doc, now)
		passed := r.onlyKinds(true, false).ReadPending(doc, now)
		w.Timers, w.More, w.Split, w.Passed = w.Timers[:min(len(w.Timers), 1)], true, true, &passed
		return w
	case timer.Type == bson.TypeEmbeddedDocument:
		w := r.onlyKinds(true, false).ReadPending(doc, now)
		w.More, w.Split = true, true
		return w
	}
	return r.readRound(doc, now, rawbson.Field(lease, "round"))
}

// OnlyTimers returns a copy of r for which ReadPending ignores events and spawns.
func (r *Rules) OnlyTimers() *Rules { return r.onlyKinds(false, true) }

// onlyKinds returns a copy of r limited to the selected kinds; events includes spawns.
func (r *Rules) onlyKinds(events, timers bool) *Rules {
	limited := *r
	if !events {
		limited.Relayed &= 1 << Timers
	}
	if !timers {
		limited.Relayed &^= 1 << Timers
	}
	return &limited
}

func isAfter(v bson.RawValue, now float64) bool {
	at, ok := ReadSeconds(v)
	return ok && at > now
}
