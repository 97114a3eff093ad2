package document

import "go.mongodb.org/mongo-driver/v2/bson"

// due_at is the time at which an execution next needs a relay. It may be too early but is never too late; a
// claim that finds it too early recomputes it. It is absent if nothing is pending, so its partial index holds
// only executions with pending entries.

// nextDelivery returns an expression for the time at which the document next needs a relay, ignoring any
// lease: now if it has an event, a spawn or a malformed entry, otherwise the earliest timer, or null if
// nothing is pending. With split leases, the backoffs stored in the lease also apply.
func (r *Rules) nextDelivery(now any) bson.D {
	var times bson.A
	events := now
	if r.splitLeases {
		events = nextEventDelivery(now)
	}
	for _, kind := range Numbered {
		if r.Relayed.Has(kind) {
			times = append(times, cond(hasEntries(kind.Field()), events, nil))
		}
	}
	switch {
	case !r.Relayed.Has(Timers):
	case r.splitLeases:
		times = append(times, nextTimerDelivery(now))
	default:
		times = append(times, cond(timersAreDamaged, now, nil), earliestTimerOrNull)
	}
	return op("$min", times)
}

// hasEntries returns an expression that tests whether field is a non-empty array, or a malformed value that a
// relay must dead-letter.
func hasEntries(field string) bson.D {
	return compare(orElse("$"+field, bson.A{}), "$ne", bson.A{})
}

// heldUntil returns an expression for the end of the current lease or backoff, or null if it has ended by
// now.
func heldUntil(now float64) bson.D {
	return cond(and(isTime("$lease.until"), compare("$lease.until", "$gt", now)), "$lease.until", nil)
}

// recomputeDueTimes returns a stage that derives timer_at and due_at from the current document.
func (r *Rules) recomputeDueTimes(now float64) bson.D {
	return op("$set", r.dueFields(now, op("$max", bson.A{"$$owed", heldUntil(now)})))
}

// dueAtKeepingPosition returns a due_at expression that keeps a due execution's queue position. The caller
// must bind $$owed to nextDelivery.
func dueAtKeepingPosition(now float64) bson.D {
	due := and(compare("$$owed", "$ne", nil), compare("$$owed", "$lte", now))
	return cond(due, op("$min", bson.A{"$$owed", timeOrNull("$due_at")}), "$$owed")
}

// dueFields returns the $set fields for timer_at and due_at. due_at becomes at, which may refer to
// nextDelivery as $$owed, or is removed if nothing is pending.
func (r *Rules) dueFields(now float64, at bson.D) bson.D {
	return bson.D{
		e("timer_at", correctTimerAt),
		e("due_at", let("owed", r.nextDelivery(now), cond(compare("$$owed", "$eq", nil), remove, at))),
	}
}

func timeOrNull(path string) bson.D { return cond(isTime(path), path, nil) }
