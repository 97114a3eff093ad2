package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// CountOwing counts, over the index on due_at, the executions that owe something (pending), that
// a claim could take (due), that somebody holds (leased) and that nobody does but that are kept back
// (backing), and tells since when the one that is due longest has been so (oldest). What only looks due
// does not count: due_at tells since when entries wait, and not whether there are any. Of the leased it
// counts those with a long-running attempt (running).
func (r *Rules) CountOwing(now float64) mongo.Pipeline {
	held, owes := compare(heldUntil(now), "$ne", nil), compare("$since", "$ne", nil)
	due := and(compare("$due_at", "$lte", now), owes, compare("$since", "$lte", now), not("$held"))
	count := func(when any) bson.D { return op("$sum", cond(when, 1, 0)) }
	return mongo.Pipeline{
		op("$match", op("due_at", op("$exists", true))),
		op("$project", bson.D{
			e("due_at", 1), e("since", r.Passing().owed("$due_at")), e("held", held),
			e("leased", and(held, compare(op("$type", "$lease.token"), "$eq", "string"))),
			e("passable", isTime(retryAt)), e("marked", isTime("$"+runningSince)),
		}),
		op("$group", bson.D{
			e("_id", nil), e("pending", count(owes)), e("due", count(due)), e("leased", count("$leased")),
			e("backing", count(and(or("$held", and("$passable", not(due))), not("$leased"), owes))), e("running", count(and("$leased", "$marked"))),
			e("oldest", op("$min", cond(due, op("$max", bson.A{"$since", "$due_at"}), nil))), // a timer that was kept back is due since the end of that
		}),
	}
}

// CountDead counts the dead letters, over the index on _id and dead_at.
var CountDead = mongo.Pipeline{
	op("$match", bson.D{e("_id", op("$gt", bson.MinKey{})), e("dead_at", op("$exists", true))}), // _id comes first in the index
	op("$group", bson.D{e("_id", nil), e("dead", op("$sum", cond(op("$isArray", "$dead"), op("$size", "$dead"), 0)))}),
}
