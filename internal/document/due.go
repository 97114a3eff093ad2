package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// due_at is the time at which an execution next needs a relay. It may be too early but is never too late; a
// claim that finds it too early recomputes it. It is absent if nothing is pending, so its partial index holds
// only executions with pending entries.

// nextDeliveryTimeExpr returns an expression for the time at which the document next needs a relay: now if it
// has an event, a spawn or a malformed entry, otherwise the earliest timer, or null if nothing is pending. It
// ignores the lease, except that it waits for the lease's backoffs if r.separateTimerBackoff is set.
func (r *Rules) nextDeliveryTimeExpr(now any) bson.D {
	var times bson.A
	events := now
	if r.separateTimerBackoff {
		events = nextEventDeliveryExpr(now)
	}
	for _, kind := range SequencedKinds {
		if r.Relayed.Has(kind) {
			times = append(times, cond(hasEntriesExpr(kind.Field()), events, nil))
		}
	}
	switch {
	case !r.Relayed.Has(Timers):
	case r.separateTimerBackoff:
		times = append(times, nextTimerDeliveryExpr(now))
	default:
		times = append(times, cond(timersAreDamagedExpr, now, nil), earliestTimerOrNullExpr)
	}
	return op("$min", times)
}

// hasEntriesExpr tests whether field is a non-empty array, or a malformed value that a relay must
// dead-letter.
func hasEntriesExpr(field string) bson.D {
	return compare(ifNull("$"+field, bson.A{}), "$ne", bson.A{})
}

// activeLeaseEndExpr is the end time of the current lease or backoff, or null if it has ended.
func activeLeaseEndExpr(now float64) bson.D {
	return cond(and(isTimeExpr("$lease.until"), compare("$lease.until", "$gt", now)), "$lease.until", nil)
}

func (r *Rules) recomputeDueTimesStage(now float64) bson.D {
	return op("$set", r.setDueTimeFields(now, op("$max", bson.A{"$$next", activeLeaseEndExpr(now)})))
}

// dueAtKeepingQueuePositionExpr returns a due_at expression that does not move an already due execution back
// in the claim order. The caller must bind $$next to nextDeliveryTimeExpr.
func dueAtKeepingQueuePositionExpr(now float64) bson.D {
	due := and(compare("$$next", "$ne", nil), compare("$$next", "$lte", now))
	return cond(due, op("$min", bson.A{"$$next", timeOrNullExpr("$due_at")}), "$$next")
}

// setDueTimeFields returns the $set fields for timer_at and due_at. due_at is removed if nothing is pending,
// and otherwise set to dueAtExpr, in which $$next is the next delivery time.
func (r *Rules) setDueTimeFields(now float64, dueAtExpr bson.D) bson.D {
	return bson.D{
		e("timer_at", recomputedTimerAtExpr),
		e("due_at", letExpr("next", r.nextDeliveryTimeExpr(now), cond(compare("$$next", "$eq", nil), removeField, dueAtExpr))),
	}
}

func timeOrNullExpr(path string) bson.D { return cond(isTimeExpr(path), path, nil) }

// NextDueQuery returns an index-only query for the earliest due_at after the given time. Earlier values are
// skipped, because those executions may be leased.
func NextDueQuery(after float64, definitions []string) Query {
	return Query{
		Filter: filterByDefinitionIDs(definitions, e("due_at", op("$gt", after))), Fields: bson.D{e("_id", 0), e("due_at", 1)},
		Sort: ascendingSort("due_at"), Hint: dueIndexHint(definitions), Limit: 1,
	}
}

// CountPending returns an aggregation over the due_at index. It checks the entries themselves, because due_at
// may be too early. The result has these fields:
//   - pending: executions with pending entries
//   - due: executions that can be claimed now
//   - leased: executions whose lease has a holder
//   - backing: executions that are backing off
//   - running: leased executions with a long-running attempt
//   - oldest: the earliest due time of any claimable execution
func (r *Rules) CountPending(now float64) mongo.Pipeline {
	held, pending := compare(activeLeaseEndExpr(now), "$ne", nil), compare("$since", "$ne", nil)
	due := and(compare("$due_at", "$lte", now), pending, compare("$since", "$lte", now), not("$held"))
	count := func(when any) bson.D { return op("$sum", cond(when, 1, 0)) }
	return mongo.Pipeline{
		op("$match", op("due_at", op("$exists", true))),
		op("$project", bson.D{
			e("due_at", 1), e("since", r.WithSplitLeases().nextDeliveryTimeExpr("$due_at")), e("held", held),
			e("leased", and(held, compare(op("$type", "$lease.token"), "$eq", "string"))),
			e("passable", isTimeExpr(retryAtPath)), e("marked", isTimeExpr("$"+runningSinceField)),
		}),
		op("$group", bson.D{
			e("_id", nil), e("pending", count(pending)), e("due", count(due)), e("leased", count("$leased")),
			e("backing", count(and(or("$held", and("$passable", not(due))), not("$leased"), pending))), e("running", count(and("$leased", "$marked"))),
			e("oldest", op("$min", cond(due, op("$max", bson.A{"$since", "$due_at"}), nil))), // a timer that backed off is due from the end of its backoff
		}),
	}
}

// CountDead is an aggregation that counts dead letters, using the (_id, dead_at) index.
var CountDead = mongo.Pipeline{
	op("$match", bson.D{e("_id", op("$gt", bson.MinKey{})), e("dead_at", op("$exists", true))}), // the _id condition lets the planner use the index
	op("$group", bson.D{e("_id", nil), e("dead", op("$sum", cond(op("$isArray", "$dead"), op("$size", "$dead"), 0)))}),
}
