package document

import "go.mongodb.org/mongo-driver/v2/bson"

// due_at is when an execution needs a relay. It may be too early, never too late, and whoever
// meets one that is too early mends it. It is absent where nothing is owed, so the partial index
// on it holds only executions that owe something.

// owed is when the document needs a relay, whoever holds it: now where there is an entry or
// something that should be one, else the earliest time of a timer; null: never. Passing rules
// also wait for the backoffs in a split lease.
func (r *Rules) owed(now any) bson.D {
	var times bson.A
	events := now
	if r.passing {
		events = eventsOwed(now)
	}
	for _, kind := range Numbered {
		if r.Relayed.Has(kind) {
			times = append(times, cond(holdsEntries(kind.Field()), events, nil))
		}
	}
	switch {
	case !r.Relayed.Has(Timers):
	case r.passing:
		times = append(times, timersOwed(now))
	default:
		times = append(times, cond(timersAreDamaged, now, nil), earliestOrNull)
	}
	return op("$min", times)
}

// holdsEntries is whether there is an entry, or something that is no array, which a relay puts
// aside.
func holdsEntries(field string) bson.D {
	return compare(orElse("$"+field, bson.A{}), "$ne", bson.A{})
}

// heldUntil is the end of a lease or a backoff that lasts beyond now, else null.
func heldUntil(now float64) bson.D {
	return cond(and(isTime("$lease.until"), compare("$lease.until", "$gt", now)), "$lease.until", nil)
}

// whenDue makes timer_at and due_at true, from what stands in the document when it runs.
func (r *Rules) whenDue(now float64) bson.D {
	return op("$set", r.dueFields(now, op("$max", bson.A{"$$owed", heldUntil(now)})))
}

// inPlace is a due_at from $$owed that keeps a due execution where it is in the queue.
func inPlace(now float64) bson.D {
	due := and(compare("$$owed", "$ne", nil), compare("$$owed", "$lte", now))
	return cond(due, op("$min", bson.A{"$$owed", timeOrNull("$due_at")}), "$$owed")
}

// dueFields gives timer_at, and due_at: the value of at, if something is owed.
func (r *Rules) dueFields(now float64, at bson.D) bson.D {
	return bson.D{
		e("timer_at", earliestTimer),
		e("due_at", let("owed", r.owed(now), cond(compare("$$owed", "$eq", nil), remove, at))),
	}
}

func timeOrNull(path string) bson.D { return cond(isTime(path), path, nil) }
