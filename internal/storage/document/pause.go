package document

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// An execution is paused while it has the field paused_at. Claims skip it, and its due_at is PausedDueAt even if
// nothing is pending, so the due_at index finds every paused execution. A commit may lower due_at, and the next
// claim restores it.

// PausedDueAt is a time near the end of the year 9999.
const PausedDueAt float64 = maxUnixSeconds - 800

var (
	isPausedExpr    = compare(op("$type", "$paused_at"), "$ne", "missing")
	notPausedFilter = e("paused_at", op("$exists", false))
	pausedFilter    = e("paused_at", op("$exists", true))
	hasNoHolderExpr = isUnset("$lease.token")

	pausedAfterRestoreFilter = e("$expr", compare("$restored_at", "$eq", "$paused_at")) // also matches if both are missing
)

// PausedSince returns when the execution was paused, or 0 if that time is damaged.
func PausedSince(doc bson.Raw) (since float64, isPaused bool) {
	stored := doc.Lookup("paused_at")
	if at, ok := ReadSeconds(stored); ok {
		return at, true
	}
	return 0, stored.Type != 0
}

// Committed matches the execution with the given ID, unless it has only trace steps.
func Committed(id string) bson.D { return append(ByID(id), excludeUncommittedFilter) }

// rescheduleStages returns the stages that recompute due_at and stuck_at for a caller that does not hold the lease.
// They give a paused execution an endless backoff, because relays of earlier releases ignore paused_at. They also keep
// the execution blocked until the time that saveRevokedLeaseStage has saved.
func (r *Rules) rescheduleStages(now float64) bson.A {
	const revokedUntil = "$revoked_until"
	waiting := mergeObjects(subdocumentIfPresentExpr("$lease"), bson.D{e("until", op("$max", bson.A{timeOrNullExpr("$lease.until"), revokedUntil})), e("revoked_until", revokedUntil)})
	endless := mergeObjects(subdocumentIfPresentExpr("$lease"), op("until", PausedDueAt))
	return bson.A{
		op("$set", bson.D{e("lease", cond(and(isTimeExpr(revokedUntil), compare(revokedUntil, "$gt", now)), waiting, ifNull("$lease", removeField))), e("revoked_until", removeField)}),
		setLeaseStage(cond(and(isPausedExpr, hasNoHolderExpr), endless, ifNull("$lease", removeField))),
		r.WithSplitLeases().recomputeDueTimesStage(now), recomputeStuckAtStage,
	}
}

// saveRevokedLeaseStage saves the end time of a lease that Interrupt has revoked, because the interrupted handler may
// be running until then. It copies the time to a top-level field, since the next stages may shorten or remove the
// lease. rescheduleStages must follow.
var saveRevokedLeaseStage = op("$set", op("revoked_until", "$lease.revoked_until"))

// Pause returns the conditions and update that pause an execution. They also take over a pause of PauseAfterRestore, or an operator could
// not keep one doubtful run from being resumed with the others.
func (r *Rules) Pause(now float64) (conditions bson.D, update bson.A) {
	conditions = op("$or", bson.A{bson.D{notPausedFilter}, bson.D{pausedAfterRestoreFilter}})
	return conditions, r.pauseStages(now, removeField)
}

// PauseAfterRestore is like Pause, and marks the pause. The mark repeats the time, because the Resume of earlier releases leaves it behind.
func (r *Rules) PauseAfterRestore(now float64) (conditions bson.D, update bson.A) {
	return bson.D{notPausedFilter}, r.pauseStages(now, now)
}

func (r *Rules) pauseStages(now float64, mark any) bson.A {
	return append(bson.A{op("$set", bson.D{e("paused_at", ifNull("$paused_at", now)), e("restored_at", mark)})}, r.rescheduleStages(now)...)
}

// IsPausedAfterRestore reports whether PauseAfterRestore has begun the execution's current pause.
func IsPausedAfterRestore(doc bson.Raw) bool {
	mark := doc.Lookup("restored_at")
	return mark.Type != 0 && mark.Equal(doc.Lookup("paused_at"))
}

// ResumeAfterRestore is like Resume, but leaves a pause that PauseAfterRestore has not begun.
func (r *Rules) ResumeAfterRestore(now float64) (conditions bson.D, update bson.A) {
	conditions, update = r.Resume(now)
	return append(conditions, pausedAfterRestoreFilter), update
}

// Resume returns the conditions and update that end a pause and any backoff. The duration of the pause is not counted
// in how long an entry has been failing.
func (r *Rules) Resume(now float64) (conditions bson.D, update bson.A) {
	pausedFor := op("$subtract", bson.A{now, ifNull(timeOrNullExpr("$paused_at"), now)})
	skipPause := func(state string) bson.D {
		since := op("$min", bson.A{now, op("$add", bson.A{state + ".since", pausedFor})})
		return cond(isTimeExpr(state+".since"), op("since", since), nil)
	}
	endPause := op("$unset", bson.A{"paused_at", "restored_at"})
	stages := bson.A{saveRevokedLeaseStage, updateRetryStatesStage(skipPause("$lease"), skipPause), endPause}
	return bson.D{pausedFilter}, slices.Concat(stages, endBackoffStages(now), r.rescheduleStages(now))
}

// updateRetryStatesStage returns a stage that merges fields into the lease. A split lease also holds the retry state of
// an event or a timer in a subdocument. The stage merges setAside(path) into each such subdocument.
func updateRetryStatesStage(fields bson.D, setAside func(path string) bson.D) bson.D {
	nested := func(field, path string) bson.D {
		return cond(isSubdocumentExpr(path), op(field, mergeObjects(path, setAside(path))), nil)
	}
	lease := mergeObjects("$lease", fields, nested("passed", failedEventRetryStatePath), nested("timer", timerRetryStatePath))
	return setLeaseStage(cond(isSubdocumentExpr("$lease"), lease, ifNull("$lease", removeField)))
}

// RetryNow returns the conditions and update that end a backoff. They also correct a due_at that is far too
// late, as it is after a backoff was removed from the document by hand.
//
// No other update moves lease.until before lease.revoked_until.
func (r *Rules) RetryNow(now float64) (conditions bson.D, update bson.A) {
	backoffEnd := op("$max", bson.A{
		timeOrNullExpr("$lease.until"), timeOrNullExpr(eventRetryAtPath),
		timeOrNullExpr(failedEventRetryStatePath + ".retry_at"), timeOrNullExpr(timerRetryStatePath + ".until"),
	})
	isLate := compare("$due_at", "$gt", op("$add", bson.A{op("$max", bson.A{"$$next", now}), longLeaseThresholdSeconds}))
	isDelayed := letExpr("next", r.nextDeliveryTimeExpr(now), and(compare("$$next", "$ne", nil), or(compare(backoffEnd, "$gt", now), isLate)))
	return bson.D{notPausedFilter, e("$expr", and(not(leaseIsHeldExpr(now)), isDelayed))}, slices.Concat(bson.A{op("$unset", "lease.revoked_until")}, endBackoffStages(now), r.rescheduleStages(now))
}

// endBackoffStages returns the stages that end the backoffs of events and timers, and keep their attempt counts.
// They do not shorten a live lease.
func endBackoffStages(now float64) bson.A {
	end := func(state string) bson.D {
		ended := func(field string) bson.D {
			return cond(isTimeExpr(state+"."+field), op(field, op("$min", bson.A{state + "." + field, now})), nil)
		}
		return mergeObjects(ended("until"), ended("retry_at"))
	}
	isEmpty := and(isSubdocumentExpr("$lease"), compare(withoutField("until", subdocumentIfPresentExpr("$lease")), "$eq", literal(bson.D{})))
	return bson.A{
		updateRetryStatesStage(cond(leaseIsHeldExpr(now), nil, end("$lease")), end),
		setLeaseStage(cond(isEmpty, removeField, ifNull("$lease", removeField))),
	}
}

func leaseIsHeldExpr(now float64) bson.D {
	return and(leaseStillHasTokenExpr, compare(activeLeaseEndExpr(now), "$ne", nil))
}

// MayHaveHolderExpr is true while a lease lasts, even if Interrupt has revoked it.
func MayHaveHolderExpr(now float64) bson.D {
	return or(leaseIsHeldExpr(now), compare(timeOrNullExpr("$lease.revoked_until"), "$gt", now))
}

// RevokeExpiredLease is like Interrupt, for the expired lease of a paused execution. No claim replaces that, so its holder could renew it.
func (r *Rules) RevokeExpiredLease(now float64) (conditions bson.D, update bson.A) {
	conditions = bson.D{pausedFilter, e("$expr", and(leaseStillHasTokenExpr, not(leaseIsHeldExpr(now))))}
	return conditions, append(bson.A{r.stageToStoreNextEntryIDInLease(), removeHolderStage}, r.rescheduleStages(now)...)
}

// Interrupt returns the conditions and update that turn a live lease into a failed attempt. The backoff ends when
// the lease would have, because the holder may not notice the loss before then.
func (r *Rules) Interrupt(now float64, cause string) (conditions bson.D, update bson.A) {
	orNow := func(path string) bson.D { return op("$min", bson.A{timeOrNullExpr(path), now}) }
	stages := bson.A{
		r.stageToStoreNextEntryIDInLease(),
		op("$set", bson.D{e("lease.cause", literal(cause)), e("lease.since", orNow("$lease.since")), e("lease.stuck", orNow("$lease.stuck")), e("lease.revoked_until", "$lease.until")}),
		removeHolderStage,
	}
	return bson.D{e("$expr", leaseIsHeldExpr(now))}, append(stages, r.rescheduleStages(now)...)
}

// CompactInterrupt is like Interrupt, but for a full document. It records neither the cause nor the time of the failure.
func CompactInterrupt(now float64) (conditions bson.D, update bson.A) {
	return bson.D{e("$expr", leaseIsHeldExpr(now))}, bson.A{removeHolderStage}
}

var removeHolderStage = op("$unset", bson.A{"lease.token", "lease.claimed_at", "lease.queued", "lease.due", "lease.deaths", handlerRunningSinceField, ackedTimersField})
