package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// TraceOnly projects only the trace.
var TraceOnly = op("trace", 1)

// AppendStep returns the update that appends a step to an execution's trace. If the step has no "index"
// field, the server fills in its position, which saves a read. A trace that is not an array is left as is.
func (r *Rules) AppendStep(step bson.Raw, now float64) bson.A {
	numbered := any(addPositionToTraceStepExpr(step))
	after := any(incrementedTraceIndexExpr)
	times := any(r.addTraceTimeExpr(step, "$trace_next", now))
	if given, err := step.LookupErr("index"); err == nil {
		numbered = literal(step)
		after = "$trace_next"
		times = "$" + traceTimesField
		if n, ok := rawbson.WholeNumber(given); ok {
			after = op("$max", bson.A{"$trace_next", n + 1})
			times = r.addTraceTimeExpr(step, n, now)
		}
	}
	set := func(field string, value any) bson.D {
		return op("$set", op(field, cond(isUnsetOrType("$trace", "array"), value, "$"+field)))
	}
	return bson.A{
		set("trace_next", nextTraceIndexExpr), set("trace", lastElementsExpr(concatArrays(orEmptyArray("$trace"), bson.A{numbered}), r.TraceMax)),
		set(traceTimesField, times), set("trace_next", toInt32OrInt64Expr(after)), set("finished_at", cond(neverCommittedExpr, now, "$finished_at")),
	}
}

// neverCommittedExpr matches a document that AppendTrace created before the execution's first commit. That
// commit may never come, so AppendTrace sets the document's finished_at to let Purge delete it.
var neverCommittedExpr = and(isNullOrMissingExpr("$version"), isNullOrMissingExpr("$data"))

func isNullOrMissingExpr(path string) bson.D { return compare(ifNull(path, nil), "$eq", nil) }

// lastTraceIndexExpr is an expression for the index of the latest trace step, or null if there is none.
var lastTraceIndexExpr = letExpr("last",
	op("$arrayElemAt", bson.A{cond(op("$isArray", "$trace"), "$trace.index", bson.A{}), -1}),
	cond(isValidCountExpr("$$last"), "$$last", nil))

var nextTraceIndexExpr = toInt32OrInt64Expr(op("$ifNull", bson.A{
	cond(isValidCountExpr("$trace_next"), "$trace_next", nil), op("$add", bson.A{lastTraceIndexExpr, 1}), 0,
}))

// addPositionToTraceStepExpr returns an expression for step with an added index field, its position in the trace.
// An earlier pipeline stage must have stored that position in trace_next.
func addPositionToTraceStepExpr(step bson.Raw) bson.D {
	return op("$mergeObjects", bson.A{literal(step), op("index", "$trace_next")})
}

var incrementedTraceIndexExpr = op("$add", bson.A{"$trace_next", 1})
