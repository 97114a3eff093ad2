package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Timers may pass an event or spawn that is backing off; "event" stands for both here. The lease is then
// split: it keeps the attempts and the backoff of the first event apart from those of the first timer.
//
//	backing off:     {until: <past>, retry_at, attempts, head, ..., timer: {until, attempts, head, ...}}
//	event's attempt: {token, until, attempts, head, ..., timer: {...}}
//	timer's attempt: {token, until, attempts, head, ..., passed: {retry_at, attempts, head, ...}}
//
// The top level always describes the entry being tried, so attempts and crashes are counted as in any lease.
// Otherwise it describes the event, which is what a claimer that knows none of this expects.
const (
	retryAt      = "$lease.retry_at"       // the end of the event's backoff; until would hold back the timers too
	passedState  = "$lease.passed"         // the event's state while the lease is held for a timer
	timerState   = "$lease.timer"          // the lease as a timer that failed or crashed has left it
	timerWasLast = "$lease.timer_was_last" // if both are due, the event goes next
)

// Passing returns the rules for documents whose lease may be split. Their updates are more expensive.
func (r *Rules) Passing() *Rules {
	passing := *r
	passing.passing = true
	return &passing
}

// RetriedPassable is Retried for an event whose backoff does not hold back timers.
func (r *Rules) RetriedPassable(now, until float64, cause string, failed []Key) bson.D {
	return merged(r.Retried(now, now, cause, failed), op("retry_at", until))
}

// timerMayPass finds an execution with a due timer that may pass a backoff, and that has not failed itself.
func timerMayPass(now float64) bson.D {
	return bson.D{e("lease.retry_at", op("$exists", true)), e("lease.timer", nil), e("timer_at", op("$lte", now))}
}

// timersOwed is when a timer of a split lease needs a relay; null: never.
func timersOwed(now any) bson.D {
	at := op("$min", bson.A{cond(timersAreDamaged, now, nil), earliestOrNull})
	return let("at", at, cond(compare("$$at", "$eq", nil), nil, op("$max", bson.A{"$$at", timeOrNull(timerState + ".until")})))
}

// eventsOwed is when an event of a split lease needs a relay, if there is one.
func eventsOwed(now any) bson.D { return op("$max", bson.A{now, timeOrNull(retryAt)}) }

// takePassing is Take for a relay that lets timers pass. A smaller lease has no space for two states, and
// is taken for the event.
func (r *Rules) takePassing(now float64, t Terms, token string, size LeaseSize) bson.A {
	// The token of a timer's expired lease shows the crash, but must not hold again when that state returns
	// to the top level.
	crashed := merged("$lease", op("token", cond(expired, "expired", remove)))
	stages := bson.A{restoreEvent(now, crashed), r.dropStale(now, true), op("$set", r.dueFields(now, op("$max", bson.A{inPlace(now), heldUntil(now)})))}
	if size == FullLease {
		stages = append(stages, chooseTimer(now))
	}
	lease := append(r.takenLease(now, t, token), e("passed", documentOrNone(passedState)), e("timer", documentOrNone(timerState)))
	return append(stages, r.grant(now, t, lease, size)...)
}

// chooseTimer moves the timer's state to the top level if it is the timer's turn. They alternate while
// both are due, so neither can starve the other.
func chooseTimer(now float64) bson.D {
	due := compare(orElse(timersOwed(now), float64(lastSecond)), "$lte", now)
	turn := and(isTime(retryAt), due, or(compare(retryAt, "$gt", now), compare(timerWasLast, "$ne", true)))
	return setLease(cond(turn, merged(documentOrNone(timerState), op("passed", without("timer", "$lease"))), "$lease"))
}

// endSplit replaces a lease that may be split by next, and keeps the state of the entry that was not tried.
func (r *Rules) endSplit(next any, now float64) bson.A {
	kept := cond(isDocument(passedState), merged("$$next", op("passed", passedState)),
		cond(isDocument(timerState), merged(op("until", now), "$$next", op("timer", timerState)), "$$next"))
	return bson.A{setLease(let("next", next, kept)), restoreEvent(now, "$lease"), r.dropStale(now, true)}
}

// restoreEvent moves the event's state back to the top level after a timer's attempt.
func restoreEvent(now float64, timer any) bson.D {
	restored := merged(passedState, bson.D{e("until", now), e("timer_was_last", true), e("timer", without("passed", timer))})
	return setLease(cond(isDocument(passedState), restored, "$lease"))
}

// dropStale removes from a split lease, if a condition holds, the state of an entry that is no longer the
// first of its kind. That ends its backoff. When no event is left, the timer's state becomes the lease.
func (r *Rules) dropStale(now float64, when any) bson.D {
	var pending bson.A
	for _, kind := range Numbered {
		if r.Relayed.Has(kind) {
			pending = append(pending, holdsEntries(kind.Field()))
		}
	}
	current := and(isTime(timerState+".until"), or(isNothing(timerState+".head"), compare(timerState+".head", "$eq", timerHead)))
	event := cond(isTried(r.head()), without("timer", "$lease"), cond(isDocument("$$timer"), op("until", now), remove))
	both := let("event", event, cond(isDocument("$$event"), merged("$$event", op("timer", "$$timer")), remove))
	split := and(when, isDocument("$lease"), not(and(isNothing(retryAt), isNothing(timerState))))
	return setLease(cond(split, let("timer", cond(current, timerState, remove), cond(op("$or", pending), both, "$$timer")), "$lease"))
}

// forgetNested is forget for the nested state of a split lease.
func forgetNested(k Key) bson.D {
	field := "passed"
	if k.Kind == Timers {
		field = "timer"
	}
	state := "$lease." + field
	forgotten := merged("$lease", op(field, merged(state, op("head", ackedHead))))
	return setLease(cond(compare(state+".head", "$eq", k.names()[0]), forgotten, "$lease"))
}

func setLease(to bson.D) bson.D         { return op("$set", op("lease", to)) }
func documentOrNone(path string) bson.D { return cond(isDocument(path), path, remove) }
func merged(documents ...any) bson.D    { return op("$mergeObjects", bson.A(documents)) }
func without(field string, doc any) bson.D {
	return op("$unsetField", bson.D{e("field", field), e("input", doc)})
}

// IsSplit reports whether a document's lease keeps the backoff of an event apart from its timers.
func IsSplit(doc bson.Raw) bool {
	return !rawbson.Missing(rawbson.Within(doc, "lease", "retry_at")) || !rawbson.Missing(rawbson.Within(doc, "lease", "timer"))
}

// PassedLease reads the state of the event that a timer is passing. ok is false if the lease is not a timer's.
func PassedLease(doc bson.Raw) (l Lease, ok bool) {
	passed := rawbson.Within(doc, "lease", "passed")
	return readLease(passed), passed.Type == bson.TypeEmbeddedDocument
}

// Work reads what can be delivered by now. Of a document that was just claimed, that is what its lease was
// taken for; of any other, it is what is not backing off.
func (r *Rules) Work(doc bson.Raw, now float64) Work {
	lease := doc.Lookup("lease")
	if lease.Type != bson.TypeEmbeddedDocument {
		return r.Pending(doc, now)
	}
	timer, passed := rawbson.Inside(lease, "timer"), rawbson.Inside(lease, "passed")
	claimed, _ := doc.Lookup("claimed").BooleanOK()
	switch {
	case !claimed:
		return r.only(!isAfter(rawbson.Inside(lease, "retry_at"), now), !isAfter(rawbson.Inside(timer, "until"), now)).Pending(doc, now)
	case passed.Type == bson.TypeEmbeddedDocument:
		// One timer at a time: its handler may withdraw events, and those behind them then go first.
		w := r.OnlyTimers().Pending(doc, now)
		passed := r.only(true, false).Pending(doc, now)
		w.Timers, w.More, w.Split, w.Passed = w.Timers[:min(len(w.Timers), 1)], true, true, &passed
		return w
	case timer.Type == bson.TypeEmbeddedDocument:
		w := r.only(true, false).Pending(doc, now)
		w.More, w.Split = true, true
		return w
	}
	return r.inRound(doc, now, rawbson.Inside(lease, "round"))
}

// OnlyTimers returns rules by which Pending leaves out events and spawns.
func (r *Rules) OnlyTimers() *Rules { return r.only(false, true) }

// only returns rules that leave out events and spawns, or timers.
func (r *Rules) only(events, timers bool) *Rules {
	some := *r
	if !events {
		some.Relayed &= 1 << Timers
	}
	if !timers {
		some.Relayed &^= 1 << Timers
	}
	return &some
}

func isAfter(v bson.RawValue, now float64) bool {
	at, ok := ReadSeconds(v)
	return ok && at > now
}
