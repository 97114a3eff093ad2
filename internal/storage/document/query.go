package document

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Query holds the arguments of a find command.
type Query struct {
	Filter bson.D
	Fields any // projection; nil returns all fields
	Sort   any // nil means unordered
	Hint   any // key pattern of the index to use, if it exists; nil lets the planner choose
	Skip   int
	Limit  int // 0 means no limit

	IsLocal bool // use the read concern "local", with which a new primary cannot miss an acknowledged write
}

// WithFields returns q with another projection, or unchanged if fields is nil.
func (q Query) WithFields(fields any) Query {
	if fields != nil {
		q.Fields = fields
	}
	return q
}

// OnlyID projects only _id, for existence checks.
var OnlyID = bson.D{e("_id", 1)}

// ByID matches the execution with the given ID.
func ByID(id string) bson.D { return bson.D{e("_id", id)} }

// AnyID matches the executions with the given IDs.
// It encodes them itself, because the driver would use reflection for each.
func AnyID(ids []string) bson.D {
	return op("_id", op("$in", buildArray(func(dst []byte) []byte {
		const usualBytesPerID = 48
		dst = slices.Grow(dst, len(ids)*usualBytesPerID)
		for i, id := range ids {
			dst = bsoncore.AppendStringElement(dst, rawbson.ArrayKey(i), id)
		}
		return dst
	})))
}

// AnyRawID is like AnyID, for IDs that may not be strings.
func AnyRawID(ids []bson.RawValue) bson.D { return op("_id", op("$in", ids)) }

// IDRange selects the executions with From <= ID < To, compared bytewise. An empty bound is no bound.
type IDRange struct{ From, To string }

// Contains reports whether id is in the range.
func (r IDRange) Contains(id string) bool { return id >= r.From && (r.To == "" || id < r.To) }

// filter matches the IDs in the range, other than those in except. It is empty if that is every ID.
func (r IDRange) filter(except []string) bson.D {
	var conditions bson.D
	if r.From != "" {
		conditions = append(conditions, e("$gte", r.From))
	}
	if r.To != "" {
		conditions = append(conditions, e("$lte", justBelow(r.To)))
	}
	if len(except) > 0 {
		conditions = append(conditions, e("$nin", except))
	}
	if conditions == nil {
		return nil
	}
	return op("_id", conditions)
}

// justBelow converts an exclusive upper bound to an inclusive one. The result is less than text, and at least as great as every valid
// UTF-8 string below text. A router treats an exclusive bound as inclusive, so it would also query the shard whose chunk starts at
// text.
func justBelow(text string) string {
	last := len(text) - 1
	return text[:last] + string([]byte{text[last] - 1, 0xff}) // an ID contains neither 0 nor 0xff
}

func ascendingSort(fields ...string) (sort bson.D) {
	for _, field := range fields {
		sort = append(sort, e(field, 1))
	}
	return sort
}

// PendingQuery returns an indexed query for documents with pending events or spawns, ordered by lowest
// sequence number. It projects at most depth entries per document.
func PendingQuery(kind Kind, depth, limit int) Query {
	path := "$" + kind.Field()
	return Query{
		Filter: op(kind.Field()+".seq", op("$exists", true)), // with a range filter, the multikey index could not provide the sort
		Fields: op(kind.Field(), cond(op("$isArray", path), op("$slice", bson.A{path, depth}), path)),
		Sort:   ascendingSort(kind.Field() + ".seq"),
		Limit:  limit,
	}
}

// DueTimersQuery returns a query for documents whose timer_at is in the range [from, now], earliest first. It projects at most
// perDocument due timers of each, which Reader.DueTimers decodes.
func DueTimersQuery(from, now float64, perDocument, limit int) Query {
	return Query{
		Filter: op("timer_at", bson.D{e("$gte", from), e("$lte", now)}),
		Fields: bson.D{e("timer_at", 1), e("timers", dueTimersProjection(now, perDocument)), e("timers_carried", dueTimerMetadataExpr(now))},
		Sort:   ascendingSort("timer_at"), Limit: limit,
	}
}

// DeadLettersQuery returns a query for documents with dead letters, in ID order. The first argument is the ID at which the results
// start. If exclusive is true, they start just after that ID. A non-empty onlyID limits the query to that execution.
func DeadLettersQuery(from string, exclusive bool, onlyID string, limit int) Query {
	where := bson.D{e("$gte", from), stringTypeCondition}
	if exclusive {
		where[0].Key = "$gt"
	}
	if onlyID != "" {
		where = append(where, e("$eq", onlyID))
	}
	return Query{
		Filter: bson.D{e("dead_at", op("$exists", true)), e("_id", where)}, Fields: op("dead", 1), Sort: ascendingSort("_id"), Limit: limit,
	}
}

// LowestIDsQuery returns a query for the executions with the lowest IDs, which are often the oldest. When a
// sequence counter is missing, this sample shows whether sequence numbers may have been issued before. If so,
// the counter is presumed lost rather than new, and must skip the numbers already used.
func LowestIDsQuery(limit int) Query {
	return Query{Filter: bson.D{}, Fields: bson.D{e("version", 1), e("seq_hi", 1)}, Sort: ascendingSort("_id"), Limit: limit}
}
