package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// CountPending returns an aggregation over the due_at index. It checks the entries themselves, because due_at
// may be too early. The result has these fields:
//   - pending: executions with pending entries
//   - due: executions that can be claimed now
//   - leased: executions whose lease has a holder
//   - backing: executions that are backing off
//   - running: leased executions with a long-running attempt
//   - oldest: the earliest due time of any claimable execution
func (r *Rules) CountOwing(now float64) mongo.Pipeline {
	held, pending := compare(heldUntil(now), "$ne", nil), compare("$since", "$ne", nil)
	due := and(compare("$due_at", "$lte", now), pending, compare("$since", "$lte", now), not("$held"))
	count := func(when any) bson.D { return op("$sum", cond(when, 1, 0)) }
	return mongo.Pipeline{
		op("$match", op("due_at", op("$exists", true))),
		op("$project", bson.D{
			e("due_at", 1), e("since", r.Passing().nextDelivery("$due_at")), e("held", held),
			e("leased", and(held, compare(op("$type", "$lease.token"), "$eq", "string"))),
			e("passable", isTime(retryAtPath)), e("marked", isTime("$"+runningSinceField)),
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
