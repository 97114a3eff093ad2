package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// TraceOnly projects only the trace.
var TraceOnly = op("trace", 1)

// AppendStep returns the update that appends a step to the trace. Unless the step has an index, the server
// assigns one, which saves a round trip. If trace is not an array, the update changes nothing.
func (r *Rules) AppendStep(step bson.Raw, now float64) bson.A {
	numbered, after := any(stepWithIndex(step)), any(incrementedTraceNext)
	if given, err := step.LookupErr("index"); err == nil {
		numbered, after = literal(step), "$trace_next"
		if n, ok := rawbson.WholeNumber(given); ok {
			after = op("$max", bson.A{"$trace_next", n + 1})
		}
	}
	set := func(field string, value any) bson.D {
		return op("$set", op(field, cond(isUnsetOrType("$trace", "array"), value, "$"+field)))
	}
	return bson.A{
		set("trace_next", nextTraceIndex), set("trace", lastN(concat(orEmptyArray("$trace"), bson.A{numbered}), r.TraceMax)),
		set("trace_next", narrowInt(after)), set("finished_at", cond(neverCommitted, now, "$finished_at")),
	}
}

// neverCommitted is an expression that tests whether the document is a stub that holds only trace steps. A
// stub's finished_at is the time of its latest step, so Purge removes it if no commit follows.
var neverCommitted = and(isNull("$version"), isNull("$data"))

// isNull returns an expression that tests whether a field is null or missing.
func isNull(path string) bson.D { return compare(orElse(path, nil), "$eq", nil) }

// lastTraceIndex is an expression for the index of the latest trace step, or null if there is none.
var lastTraceIndex = let("last",
	op("$arrayElemAt", bson.A{cond(op("$isArray", "$trace"), "$trace.index", bson.A{}), -1}),
	cond(isCounter("$$last"), "$$last", nil))

// nextTraceIndex is an expression for the index of the next trace step.
var nextTraceIndex = narrowInt(op("$ifNull", bson.A{
	cond(isCounter("$trace_next"), "$trace_next", nil), op("$add", bson.A{lastTraceIndex, 1}), 0,
}))

// stepWithIndex returns an expression for step with the index that an earlier stage has stored in trace_next.
func stepWithIndex(step bson.Raw) bson.D {
	return op("$mergeObjects", bson.A{literal(step), op("index", "$trace_next")})
}

var incrementedTraceNext = op("$add", bson.A{"$trace_next", 1})
