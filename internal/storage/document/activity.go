package document

import "go.mongodb.org/mongo-driver/v2/bson"

// This file has the queries that show operators which executions are leased, paused, recently finished or in trouble.

// SummaryAndFirstEntryFields projects an execution's listing row, lease and first entry of each kind.
var SummaryAndFirstEntryFields = append(bson.D{
	e("lease", 1), e("timers", 1), e("outbox", firstElementExpr("$outbox")), e("spawns", firstElementExpr("$spawns")),
}, RowFields...)

func firstElementExpr(path string) bson.D {
	return cond(op("$isArray", path), op("$slice", bson.A{path, 1}), path)
}

// ActivityQueries returns three queries on the due_at index: for the executions that are due, that become due later, and that are
// paused. A leased execution can be a result of either of the first two, because a claim either leaves due_at unchanged or sets it
// to the lease's end.
func ActivityQueries(now float64, limit int) (due, next, paused Query) {
	query := func(bounds ...bson.E) Query {
		fields := bson.D{e("due_at", 1), e("paused_at", 1), e("lease.token", 1), e("lease.until", 1), e("lease.claimed_at", 1), e(handlerRunningSinceField, 1)}
		return Query{Filter: op("due_at", bson.D(bounds)), Fields: fields, Sort: ascendingSort("due_at"), Limit: limit}
	}
	return query(e("$lte", now)), query(e("$gt", now), e("$lt", PausedDueAt)), query(e("$gte", PausedDueAt))
}

// RecentlyFinishedQuery returns a query for executions in descending order of finished_at and ID. For the next page, pass the last
// result's finished_at and ID as the first two arguments. For the first page, pass an empty ID.
func RecentlyFinishedQuery(at float64, before string, limit int) Query {
	earlier := func(than float64) bson.D {
		return bson.D{e("finished_at", bson.D{e("$gt", float64(minUnixSeconds)), e("$lt", than)}), e("_id", bson.D{stringTypeCondition})}
	}
	filter := earlier(maxUnixSeconds)
	if before != "" {
		filter = op("$or", bson.A{bson.D{e("finished_at", at), e("_id", bson.D{e("$lt", before), stringTypeCondition})}, earlier(at)})
	}
	return Query{Filter: filter, Fields: RowFields, Sort: bson.D{e("finished_at", -1), e("_id", -1)}, Limit: limit}
}

// troubleFields projects an execution's parent, and the fields that show whether it needs attention.
var troubleFields = bson.D{
	e("parent_id", 1), e("status", 1), e("dead_at", 1), e("stuck_at", 1), e("paused_at", 1), e("run.failing.call", 1),
}

// ChildrenQuery returns a query for the children of the given executions, with troubleFields.
func ChildrenQuery(parents []string, limit int) Query {
	return Query{Filter: op("parent_id", op("$in", parents)), Fields: troubleFields, Hint: ascendingSort("parent_id", "_id"), Limit: limit}
}

// TroubleQueries returns queries for executions that have dead letters, are stuck or are paused, with troubleFields.
func TroubleQueries(limit int) []Query {
	_, _, paused := ActivityQueries(0, limit)
	return []Query{DeadLettersQuery("", false, "", limit).WithFields(troubleFields), StuckQuery(0, "", limit).WithFields(troubleFields), paused.WithFields(troubleFields)}
}
