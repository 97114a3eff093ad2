package document

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// An execution is paused while it has the field paused_at. Claims skip a paused execution. Its due_at is PausedDueAt even if
// nothing is pending, so that the due_at index can list all paused executions. A commit that adds an entry may lower due_at. The
// next claim that reads the execution then sets due_at back to PausedDueAt.

// PausedDueAt is the due_at of a paused execution: a time near the end of the year 9999.
const PausedDueAt float64 = maxUnixSeconds - 800

var (
	isPausedExpr    = compare(op("$type", "$paused_at"), "$ne", "missing")
	notPausedFilter = e("paused_at", op("$exists", false))
	pausedFilter    = e("paused_at", op("$exists", true))
	hasNoHolderExpr = isUnset("$lease.token")

	// pausedAfterRestoreFilter matches a pause that PauseAfterRestore began. It also matches a document that has neither field.
	pausedAfterRestoreFilter = e("$expr", compare("$restored_at", "$eq", "$paused_at"))
)

// PausedSince reports whether the execution is paused, and since when. since is 0 if the stored time is damaged.
func PausedSince(doc bson.Raw) (since float64, isPaused bool) {
	stored := doc.Lookup("paused_at")
	if at, ok := ReadSeconds(stored); ok {
		return at, true
	}
	return 0, stored.Type != 0
}

// Committed matches the execution with the given ID, but not a document that AppendTrace created before the first commit.
func Committed(id string) bson.D { return append(ByID(id), excludeUncommittedFilter) }

// rescheduleStages returns the stages that recompute due_at and stuck_at for a caller that does not hold the lease. The stages
// first extend the backoff (lease.until) to the time that saveRevokedLeaseStage saved, if Interrupt has revoked a lease. Otherwise a
// second handler could start while the interrupted handler is still running.
func (r *Rules) rescheduleStages(now float64) bson.A {
	const revokedUntil = "$revoked_until"
	waiting := mergeObjects(subdocumentIfPresentExpr("$lease"),
		bson.D{e("until", op("$max", bson.A{timeOrNullExpr("$lease.until"), revokedUntil})), e("revoked_until", revokedUntil)})
	return bson.A{
		op("$set", bson.D{
			e("lease", cond(and(isTimeExpr(revokedUntil), compare(revokedUntil, "$gt", now)), waiting, ifNull("$lease", removeField))),
			e("revoked_until", removeField),
		}),
		r.WithSplitLeases().recomputeDueTimesStage(now), recomputeStuckAtStage,
	}
}

// saveRevokedLeaseStage copies the end time of a lease that Interrupt has revoked to a temporary top-level field. Later stages may
// shorten or remove the lease, and a relay could then claim the execution while the interrupted handler is still running. The
// pipeline must end with rescheduleStages, which moves the time back into the lease.
var saveRevokedLeaseStage = op("$set", op("revoked_until", "$lease.revoked_until"))

// Pause returns the conditions and update that pause an execution. If PauseAfterRestore has already paused the execution, the
// update turns that pause into an ordinary one. An operator can thus keep one run paused while ResumeAfterRestore resumes all the
// others.
func (r *Rules) Pause(now float64) (conditions bson.D, update bson.A) {
	conditions = op("$or", bson.A{bson.D{notPausedFilter}, bson.D{pausedAfterRestoreFilter}})
	return conditions, r.pauseStages(now, removeField)
}

// PauseAfterRestore is like Pause, but also sets restored_at, by which ResumeAfterRestore recognizes the pause. That field is a copy of
// paused_at, and counts only while the two are equal. An older document may have a restored_at from a pause that has ended.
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

// ResumeAfterRestore is like Resume, but its conditions match only a pause that PauseAfterRestore began.
func (r *Rules) ResumeAfterRestore(now float64) (conditions bson.D, update bson.A) {
	conditions, update = r.Resume(now)
	return append(conditions, pausedAfterRestoreFilter), update
}

// Resume returns the conditions and update that end a pause and any backoff. In older documents, the backoff of a paused execution lasts
// until PausedDueAt. The update also moves the time of an entry's first failure (lease.since) forward by the duration of the pause.
// Otherwise the pause would count as time spent failing, and after a long pause a single further error could dead-letter the entry.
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

// updateRetryStatesStage returns a stage that merges the given fields into the lease. A lease can also hold a second attempt count and
// backoff in the subdocument lease.passed or lease.timer; see lease_split.go. For each of those that exists, the stage calls setAside
// with the subdocument's path, and merges the result into the subdocument.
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
// RetryNow is the only update that ends the wait after Interrupt (lease.revoked_until), during which the interrupted handler may
// still be running.
func (r *Rules) RetryNow(now float64) (conditions bson.D, update bson.A) {
	backoffEnd := op("$max", bson.A{
		timeOrNullExpr("$lease.until"), timeOrNullExpr(eventRetryAtPath),
		timeOrNullExpr(failedEventRetryStatePath + ".retry_at"), timeOrNullExpr(timerRetryStatePath + ".until"),
	})
	isLate := compare("$due_at", "$gt", op("$add", bson.A{op("$max", bson.A{"$$next", now}), longLeaseThresholdSeconds}))
	isDelayed := letExpr("next", r.nextDeliveryTimeExpr(now), and(compare("$$next", "$ne", nil), or(compare(backoffEnd, "$gt", now), isLate)))
	return bson.D{notPausedFilter, e("$expr", and(not(leaseIsHeldExpr(now)), isDelayed))},
		slices.Concat(bson.A{op("$unset", "lease.revoked_until")}, endBackoffStages(now), r.rescheduleStages(now))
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

// MayHaveHolderExpr returns an expression that tests whether a handler may be running for the execution. That is so until the
// lease's end time, even if Interrupt has revoked the lease, because the holder may not have noticed yet.
func MayHaveHolderExpr(now float64) bson.D {
	return or(leaseIsHeldExpr(now), compare(timeOrNullExpr("$lease.revoked_until"), "$gt", now))
}

// RevokeExpiredLease returns the conditions and update that remove the token from the expired lease of a paused execution. Normally
// the next claim replaces that token, but no relay claims a paused execution. Without this update, a stalled holder could wake up,
// renew its lease, and continue a run that an operator is rewinding.
func (r *Rules) RevokeExpiredLease(now float64) (conditions bson.D, update bson.A) {
	conditions = bson.D{pausedFilter, e("$expr", and(leaseStillHasTokenExpr, not(leaseIsHeldExpr(now))))}
	return conditions, append(bson.A{r.stageToStoreNextEntryIDInLease(), removeHolderStage}, r.rescheduleStages(now)...)
}

// Interrupt returns the conditions and update that revoke a live lease and record a failed attempt. The execution then backs off
// until the lease would have expired. The holder may not notice the loss before that time, so an earlier claim could run two
// handlers for the execution at once.
func (r *Rules) Interrupt(now float64, cause string) (conditions bson.D, update bson.A) {
	orNow := func(path string) bson.D { return op("$min", bson.A{timeOrNullExpr(path), now}) }
	stages := bson.A{
		r.stageToStoreNextEntryIDInLease(),
		op("$set", bson.D{
			e("lease.cause", literal(cause)),
			e("lease.since", orNow("$lease.since")),
			e("lease.stuck", orNow("$lease.stuck")),
			e("lease.revoked_until", "$lease.until"),
		}),
		removeHolderStage,
	}
	return bson.D{e("$expr", leaseIsHeldExpr(now))}, append(stages, r.rescheduleStages(now)...)
}

// CompactInterrupt is like Interrupt, but for a document at the 16 MiB limit. It records neither the cause nor the time of the failure.
func CompactInterrupt(now float64) (conditions bson.D, update bson.A) {
	return bson.D{e("$expr", leaseIsHeldExpr(now))}, bson.A{removeHolderStage}
}

var removeHolderStage = op("$unset", bson.A{
	"lease.token", "lease.claimed_at", "lease.queued", "lease.due", "lease.deaths", handlerRunningSinceField, ackedTimersField,
})
