package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// A due timer may be delivered while a failed event waits for its retry. (In this file, "event" includes
// spawns.) The event and the timer can then fail independently, so the lease keeps an attempt count and a
// backoff for each. Such a lease is called split. It has one of three shapes:
//
//	between attempts: {until: <past>, retry_at, attempts, head, ..., timer: {until, attempts, head, ...}}
//	event's attempt:  {token, until, attempts, head, ..., timer: {...}}
//	timer's attempt:  {token, until, attempts, head, ..., passed: {retry_at, attempts, head, ...}}
//
// During an attempt, the top-level fields describe the entry being delivered. Attempts and crashes are
// therefore counted as in any other lease. Between attempts, the top-level fields describe the event, because
// code that does not know about split leases expects the event there.
const (
	eventRetryAtPath          = "$lease.retry_at"       // when the failed event may be retried; unlike lease.until, it does not delay timers
	failedEventRetryStatePath = "$lease.passed"         // holds the failed event's attempt count and backoff while a timer is being delivered
	timerRetryStatePath       = "$lease.timer"          // the timer's attempts and backoff after it failed or crashed
	lastAttemptWasTimerPath   = "$lease.timer_was_last" // a timer was tried last, so the failed event goes first if both are due
)

// WithSplitLeases returns a copy of r whose updates handle leases that store separate backoffs for events and
// timers. Those updates are more expensive.
func (r *Rules) WithSplitLeases() *Rules {
	split := *r
	split.timersBackOffApartFromEvents = true
	return &split
}

// PassableRetryLease returns an expression for the lease to store after an event fails. The lease has no
// holder and only records when the event may be retried. Unlike RetryLease, it does not block timers until
// then.
func (r *Rules) PassableRetryLease(now, until float64, cause string, failed []Key) bson.D {
	return mergeObjects(r.RetryLease(now, now, cause, failed), op("retry_at", until))
}

// timerDueDuringEventBackoffFilter matches an execution in which a timer can be delivered while a failed event
// waits for its retry. The timer must be due and must not have failed itself.
func timerDueDuringEventBackoffFilter(now float64) bson.D {
	return bson.D{e("lease.retry_at", op("$exists", true)), e("lease.timer", nil), e("timer_at", op("$lte", now))}
}

// nextTimerDeliveryTimeExpr returns an expression for when the earliest timer can be delivered: at its fire time,
// but not before its backoff ends. The value is null if there is no timer.
func nextTimerDeliveryTimeExpr(now any) bson.D {
	at := op("$min", bson.A{cond(timersAreDamagedExpr, now, nil), earliestTimerOrNullExpr})
	return letExpr("at", at, cond(compare("$$at", "$eq", nil), nil, op("$max", bson.A{"$$at", timeOrNullExpr(timerRetryStatePath + ".until")})))
}

// nextEventDeliveryTimeExpr returns an expression for when the first event can be delivered: now, or at the end
// of its backoff if that is later.
func nextEventDeliveryTimeExpr(now any) bson.D {
	return op("$max", bson.A{now, timeOrNullExpr(eventRetryAtPath)})
}

// claimTimerOrEventUpdate is like ClaimUpdate, but may claim a due timer while a failed event waits for its
// retry. The lease must then hold two attempt counts, the event's and the timer's. A nearly full document has
// no space for both, so the timer can go first only if size is FullLease.
func (r *Rules) claimTimerOrEventUpdate(now float64, claim ClaimParams, token string, size LeaseSize) bson.A {
	// A token left in an expired lease shows that a relay crashed, but this claim overwrites that token. If
	// the crash happened during a timer's delivery, keep a placeholder token in lease.timer, so that the
	// timer's next attempt counts the crash. Keeping the real token would let the old holder use the lease
	// again.
	crashed := mergeObjects("$lease", op("token", cond(leaseStillHasTokenExpr, "expired", removeField)))
	stages := bson.A{restoreEventRetryStateStage(now, crashed), r.stageToResetRetryIfEntryChanged(now, true), op("$set", r.dueAtAndTimerAtFields(now, op("$max", bson.A{dueAtKeepingQueuePositionExpr(now), activeLeaseEndExpr(now)})))}
	if size == FullLease {
		stages = append(stages, chooseTimerOrEventStage(now))
	}
	lease := append(r.newLeaseExpr(now, claim, token), e("passed", subdocumentIfPresentExpr(failedEventRetryStatePath)), e("timer", subdocumentIfPresentExpr(timerRetryStatePath)))
	return append(stages, r.grantLeaseStages(now, claim, lease, size)...)
}

// chooseTimerOrEventStage returns a stage that decides whether a claim delivers the due timer or retries the
// failed event. If both are due, they take turns, so that neither starves. If the timer is chosen, the
// event's attempt count and backoff are set aside in lease.passed, so that the timer's count and backoff do not overwrite them.
func chooseTimerOrEventStage(now float64) bson.D {
	due := compare(ifNull(nextTimerDeliveryTimeExpr(now), float64(maxUnixSeconds)), "$lte", now)
	timerIsNext := and(isTimeExpr(eventRetryAtPath), due, or(compare(eventRetryAtPath, "$gt", now), compare(lastAttemptWasTimerPath, "$ne", true)))
	return setLeaseStage(cond(timerIsNext, mergeObjects(subdocumentIfPresentExpr(timerRetryStatePath), op("passed", withoutField("timer", "$lease"))), "$lease"))
}

// stagesToRecordDeliveryOutcome returns the stages that record the outcome of a delivery in the lease.
// Delivering a timer does not overwrite the attempt count and backoff of a failed event, and vice versa.
func (r *Rules) stagesToRecordDeliveryOutcome(newLease any, now float64) bson.A {
	kept := cond(isSubdocumentExpr(failedEventRetryStatePath), mergeObjects("$$next", op("passed", failedEventRetryStatePath)),
		cond(isSubdocumentExpr(timerRetryStatePath), mergeObjects(op("until", now), "$$next", op("timer", timerRetryStatePath)), "$$next"))
	return bson.A{setLeaseStage(letExpr("next", newLease, kept)), restoreEventRetryStateStage(now, "$lease"), r.stageToResetRetryIfEntryChanged(now, true)}
}

// restoreEventRetryStateStage returns a stage that moves a failed event's attempt count and backoff back to
// the top level of the lease. They are set aside in lease.passed while a due timer is delivered. The timer's
// own count and backoff (the timer argument) go to lease.timer. Without lease.passed, the stage does nothing.
func restoreEventRetryStateStage(now float64, timer any) bson.D {
	restored := mergeObjects(failedEventRetryStatePath, bson.D{e("until", now), e("timer_was_last", true), e("timer", withoutField("passed", timer))})
	return setLeaseStage(cond(isSubdocumentExpr(failedEventRetryStatePath), restored, "$lease"))
}

// stageToResetRetryIfEntryChanged returns a stage that removes the attempt count and backoff of a failed event or timer once that
// entry is not the next of its kind to deliver. Otherwise, after a commit has cancelled a failing timer, the next timer would wait
// for the cancelled timer's backoff. The stage applies only to a split lease (see IsSplit), and only if onlyIfExpr is true.
func (r *Rules) stageToResetRetryIfEntryChanged(now float64, onlyIfExpr any) bson.D {
	var pending bson.A
	for _, kind := range SequencedKinds {
		if r.Relayed.Has(kind) {
			pending = append(pending, hasEntriesExpr(kind.Field()))
		}
	}
	current := and(isTimeExpr(timerRetryStatePath+".until"), or(isUnset(timerRetryStatePath+".head"), compare(timerRetryStatePath+".head", "$eq", earliestTimerEntryIDExpr)))
	event := cond(attemptsBelongToEntryExpr(r.nextEntryToDeliverIDExpr()), withoutField("timer", "$lease"), cond(isSubdocumentExpr("$$timer"), op("until", now), removeField))
	both := letExpr("event", event, cond(isSubdocumentExpr("$$event"), mergeObjects("$$event", op("timer", "$$timer")), removeField))
	split := and(onlyIfExpr, isSubdocumentExpr("$lease"), not(and(isUnset(eventRetryAtPath), isUnset(timerRetryStatePath))))
	return setLeaseStage(cond(split, letExpr("timer", cond(current, timerRetryStatePath, removeField), cond(op("$or", pending), both, "$$timer")), "$lease"))
}

// stageToResetSavedEntryAttempts returns a stage that restarts the attempt count of the requeued entry
// k. A lease can hold two counts, because an event and a timer can fail independently. This stage resets the
// count that is set aside in a subdocument. The caller resets the top-level count.
func stageToResetSavedEntryAttempts(requeued Key) bson.D {
	field := "passed"
	if requeued.Kind == Timers {
		field = "timer"
	}
	state := "$lease." + field
	reset := mergeObjects("$lease", op(field, mergeObjects(state, op("head", idMatchingNoEntry))))
	return setLeaseStage(cond(compare(state+".head", "$eq", requeued.entryIDSpellingExprs()[0]), reset, "$lease"))
}

func setLeaseStage(to bson.D) bson.D { return op("$set", op("lease", to)) }
func subdocumentIfPresentExpr(path string) bson.D {
	return cond(isSubdocumentExpr(path), path, removeField)
}
func mergeObjects(documents ...any) bson.D { return op("$mergeObjects", bson.A(documents)) }

// IsSplit reports whether a document's lease tracks the backoffs of events and timers separately.
func IsSplit(doc bson.Raw) bool {
	return !rawbson.IsMissing(rawbson.LookupNested(doc, "lease", "retry_at")) || !rawbson.IsMissing(rawbson.LookupNested(doc, "lease", "timer"))
}

// PassedLease returns the attempt count and backoff of a failed event that a timer has passed (overtaken).
// The lease keeps them in lease.passed while the timer is being delivered. ok is false if that field is
// absent.
func PassedLease(doc bson.Raw) (l Lease, ok bool) {
	passed := rawbson.LookupNested(doc, "lease", "passed")
	return readLease(passed), passed.Type == bson.TypeEmbeddedDocument
}

// ReadWork returns the entries to deliver now. If doc was read after a claim (with LeasedFields), these are
// the entries that the lease covers. Otherwise they are the due entries that are not waiting for a retry.
func (r *Rules) ReadWork(doc bson.Raw, now float64) Work {
	lease := doc.Lookup("lease")
	if lease.Type != bson.TypeEmbeddedDocument {
		return r.ReadPending(doc, now)
	}
	timer := rawbson.Field(lease, "timer")
	passed := rawbson.Field(lease, "passed")
	claimed, _ := doc.Lookup("claimed").BooleanOK()
	switch {
	case !claimed:
		return r.copyWithOnlyEntryKinds(!isFutureTime(rawbson.Field(lease, "retry_at"), now), !isFutureTime(rawbson.Field(timer, "until"), now)).ReadPending(doc, now)
	case passed.Type == bson.TypeEmbeddedDocument:
		// This timer overtakes a failed event that waits for its retry. Deliver only one timer, because its
		// handler may remove the failed event (see PassedEntries). If it does, the remaining events are no
		// longer blocked, and must be delivered before the next timer.
		w := r.OnlyTimers().ReadPending(doc, now)
		passed := r.copyWithOnlyEntryKinds(true, false).ReadPending(doc, now)
		w.Timers = w.Timers[:min(len(w.Timers), 1)]
		w.More = true
		w.Split = true
		w.Passed = &passed
		return w
	case timer.Type == bson.TypeEmbeddedDocument:
		w := r.copyWithOnlyEntryKinds(true, false).ReadPending(doc, now)
		w.More = true
		w.Split = true
		return w
	}
	return r.readUndeliveredFromPreviousLease(doc, now, rawbson.Field(lease, "round"))
}

// OnlyTimers returns a copy of r for which ReadPending ignores events and spawns.
func (r *Rules) OnlyTimers() *Rules { return r.copyWithOnlyEntryKinds(false, true) }

// copyWithOnlyEntryKinds returns a copy of r that reads only the selected kinds of entry. The events argument
// selects both events and spawns.
func (r *Rules) copyWithOnlyEntryKinds(events, timers bool) *Rules {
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
