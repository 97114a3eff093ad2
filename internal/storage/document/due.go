package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// The due_at field is the time at which a relay should next claim the execution. The stored time may be too
// early, but never too late. A claim that finds nothing due corrects the field. The field is absent if
// nothing is pending, so the partial index on due_at holds only executions with pending entries.

// nextDeliveryTimeExpr returns an expression for the time at which a relay next has work in the document:
//   - now, if there is an event, a spawn or a malformed entry;
//   - otherwise the time of the earliest timer;
//   - null, if nothing is pending.
//
// If r.timersBackOffApartFromEvents is set, events and timers each wait for the end of their own backoff. The lease
// has no other effect on the result.
func (r *Rules) nextDeliveryTimeExpr(now any) bson.D {
	var times bson.A
	events := now
	if r.timersBackOffApartFromEvents {
		events = nextEventDeliveryTimeExpr(now)
	}
	for _, kind := range SequencedKinds {
		if r.Relayed.Has(kind) {
			times = append(times, cond(hasEntriesExpr(kind.Field()), events, nil))
		}
	}
	switch {
	case !r.Relayed.Has(Timers):
	case r.timersBackOffApartFromEvents:
		times = append(times, nextTimerDeliveryTimeExpr(now))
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
	return op("$set", r.dueAtAndTimerAtFields(now, afterLeaseExpr(now)))
}

// afterLeaseExpr returns an expression for the later of $$next and the end of the current lease or backoff.
func afterLeaseExpr(now float64) bson.D { return op("$max", bson.A{"$$next", activeLeaseEndExpr(now)}) }

// dueAtKeepingQueuePositionExpr returns an expression for the new due_at. Executions are claimed in due_at
// order, so an execution that is already due keeps its earlier value. The caller must set the variable $$next
// to nextDeliveryTimeExpr.
func dueAtKeepingQueuePositionExpr(now float64) bson.D {
	due := and(compare("$$next", "$ne", nil), compare("$$next", "$lte", now))
	return cond(due, op("$min", bson.A{"$$next", timeOrNullExpr("$due_at")}), "$$next")
}

// dueAtAndTimerAtFields returns the $set fields that recompute timer_at (when the earliest timer fires) and
// due_at (when the execution can be claimed). due_at becomes dueAtExpr, or is removed if nothing is pending.
// In dueAtExpr, $$next is the earliest time at which any event, spawn or timer can be delivered. A paused
// execution gets PausedDueAt instead.
func (r *Rules) dueAtAndTimerAtFields(now float64, dueAtExpr bson.D) bson.D {
	return bson.D{e("timer_at", recomputedTimerAtExpr), r.dueAtField(now, dueAtExpr)}
}

func (r *Rules) dueAtField(now float64, dueAtExpr bson.D) bson.E {
	return e("due_at", cond(isPausedExpr, PausedDueAt, letExpr("next", r.nextDeliveryTimeExpr(now), cond(compare("$$next", "$eq", nil), removeField, dueAtExpr))))
}

func timeOrNullExpr(path string) bson.D { return cond(isTimeExpr(path), path, nil) }

// NextDueQuery returns a query for the earliest due_at that is later than the given time. It ignores earlier values, because a leased
// execution can keep a due_at in the past although it cannot be claimed. Without a range of IDs, the index alone can answer the query.
func NextDueQuery(after float64, definitions []string, ids IDRange) Query {
	return Query{
		Filter: append(filterByDefinitionIDs(definitions, e("due_at", op("$gt", after))), ids.filter(nil)...),
		Fields: bson.D{e("_id", 0), e("due_at", 1)}, Sort: ascendingSort("due_at"), Hint: dueIndexHint(definitions, ids), Limit: 1,
	}
}

// CountPending returns an aggregation over the due_at index. It checks the entries themselves, because due_at
// may be too early. The result has these fields:
//   - pending: executions with pending entries
//   - due: executions that can be claimed now
//   - leased: executions whose lease has a holder
//   - backing: executions that are backing off
//   - paused: paused executions
//   - running: leased executions with a long-running attempt
//   - oldest: the earliest due time of any claimable execution
func (r *Rules) CountPending(now float64) mongo.Pipeline {
	held := compare(activeLeaseEndExpr(now), "$ne", nil)
	pending := compare("$since", "$ne", nil)
	due := and(compare("$due_at", "$lte", now), pending, compare("$since", "$lte", now), not("$held"), not("$paused"))
	count := func(when any) bson.D { return op("$sum", cond(when, 1, 0)) }
	return mongo.Pipeline{
		op("$match", op("due_at", op("$exists", true))),
		op("$project", bson.D{
			e("due_at", 1), e("since", r.WithSplitLeases().nextDeliveryTimeExpr("$due_at")), e("held", held), e("paused", isPausedExpr),
			e("leased", and(held, compare(op("$type", "$lease.token"), "$eq", "string"))),
			e("passable", isTimeExpr(eventRetryAtPath)), e("marked", isTimeExpr("$"+handlerRunningSinceField)),
		}),
		op("$group", bson.D{
			e("_id", nil), e("pending", count(pending)), e("due", count(due)), e("leased", count("$leased")), e("paused", count("$paused")),
			e("backing", count(and(or("$held", and("$passable", not(due))), not("$leased"), not("$paused"), pending))), e("running", count(and("$leased", "$marked"))),
			e("oldest", op("$min", cond(due, op("$max", bson.A{"$since", "$due_at"}), nil))), // a failed timer is due when its retry delay ends, not at its fire time
		}),
	}
}

// CountActive is like CountPending, but skips the executions that only wait for a later timer, such as sleeping workflow runs.
func (r *Rules) CountActive(now float64) mongo.Pipeline {
	exists := op("$exists", true)
	active := bson.A{
		op("due_at", op("$lte", now)), op("due_at", op("$gte", PausedDueAt)), op("stuck_at", exists),
		op("outbox.seq", exists), op("timer_at", op("$lte", now)), // a lease can move due_at into the future
	}
	return append(mongo.Pipeline{op("$match", op("$or", active))}, r.CountPending(now)[1:]...)
}

// CountDead is an aggregation that counts dead letters, using the (_id, dead_at) index.
var CountDead = mongo.Pipeline{
	op("$match", bson.D{e("_id", op("$gt", bson.MinKey{})), e("dead_at", op("$exists", true))}), // the _id condition lets the planner use the index
	op("$group", bson.D{e("_id", nil), e("dead", op("$sum", cond(op("$isArray", "$dead"), op("$size", "$dead"), 0)))}),
}
