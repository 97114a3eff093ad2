package document

import "go.mongodb.org/mongo-driver/v2/bson"

// Query is a search for documents.
type Query struct {
	Filter bson.D
	Fields any // what is shipped; nil: all
	Sort   any // nil: in no order
	Hint   any // the keys of the index to use, if it exists; nil: the planner chooses
	Skip   int // documents that are left out at the beginning
	Limit  int // the most documents; 0: all
}

// OnlyID ships nothing but the _id: it is asked for when it only counts whether a document is there.
var OnlyID = bson.D{e("_id", 1)}

// ByID finds the document of an execution.
func ByID(id string) bson.D { return bson.D{e("_id", id)} }

// AnyID finds the documents of some executions.
func AnyID[T string | bson.RawValue](ids []T) bson.D { return bson.D{e("_id", op("$in", ids))} }

// Ascending is an order by some fields.
func ascending(fields ...string) (sort bson.D) {
	for _, field := range fields {
		sort = append(sort, e(field, 1))
	}
	return sort
}

// Pending finds the documents that have entries of a numbered kind, in the order of their lowest
// number, over the index on that. It ships at most depth entries of each.
func Pending(kind Kind, depth, limit int) Query {
	path := "$" + kind.Field()
	return Query{
		Filter: op(kind.Field()+".seq", op("$exists", true)), // leaves the bounds open: else a multikey index cannot sort
		Fields: op(kind.Field(), cond(op("$isArray", path), op("$slice", bson.A{path, depth}), path)),
		Sort:   ascending(kind.Field() + ".seq"),
		Limit:  limit,
	}
}

// DueTimers finds the documents that have a timer due between two times, the earliest first, over the
// index on timer_at. Reader.DueTimers reads what it ships: the earliest due timers, at most each of a document.
func DueTimers(from, now float64, each, limit int) Query {
	return Query{
		Filter: op("timer_at", bson.D{e("$gte", from), e("$lte", now)}),
		Fields: bson.D{e("timer_at", 1), e("timers", dueTimers(now, each)), e("timers_carried", carriedToDue(now))},
		Sort:   ascending("timer_at"), Limit: limit,
	}
}

// Dead finds the documents that have dead letters, in the order of ids, over the index on _id and
// dead_at. They begin at the id after, or behind it if that is done. With only it finds just that one.
func Dead(after string, done bool, only string, limit int) Query {
	where := bson.D{e("$gte", after), isText}
	if done {
		where[0].Key = "$gt"
	}
	if only != "" {
		where = append(where, e("$eq", only))
	}
	return Query{
		Filter: bson.D{e("dead_at", op("$exists", true)), e("_id", where)}, Fields: op("dead", 1), Sort: ascending("_id"), Limit: limit,
	}
}

// Oldest finds the documents with the lowest ids, which are the oldest where ids rise. HasNumbers
// reads what it ships.
func Oldest(limit int) Query {
	return Query{Filter: bson.D{}, Fields: bson.D{e("version", 1), e("seq_hi", 1)}, Sort: ascending("_id"), Limit: limit}
}
