package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// These helpers build aggregation expressions. In filterExpr and mapExpr, "$$this" is the current element.

func e(key string, value any) bson.E               { return bson.E{Key: key, Value: value} }
func op(name string, arg any) bson.D               { return rawbson.Op(name, arg) }
func cond(when, then, otherwise any) bson.D        { return rawbson.Cond(when, then, otherwise) }
func and(all ...any) bson.D                        { return op("$and", bson.A(all)) }
func or(all ...any) bson.D                         { return op("$or", bson.A(all)) }
func not(expr any) bson.D                          { return op("$not", bson.A{expr}) }
func compare(a any, operator string, b any) bson.D { return op(operator, bson.A{a, b}) }
func literal(v any) bson.D                         { return op("$literal", v) }
func ifNull(expr, otherwise any) bson.D            { return op("$ifNull", bson.A{expr, otherwise}) }
func filterExpr(array, keep any) bson.D {
	return op("$filter", bson.D{e("input", array), e("cond", keep)})
}
func mapExpr(array, to any) bson.D { return op("$map", bson.D{e("input", array), e("in", to)}) }
func sortArrayExpr(array any, by string) bson.D {
	return op("$sortArray", bson.D{e("input", array), e("sortBy", op(by, 1))})
}
func letExpr(name string, value, in any) bson.D {
	return op("$let", bson.D{e("vars", op(name, value)), e("in", in)})
}
func hasType(path string, types ...string) bson.D { return op("$in", bson.A{op("$type", path), types}) }
func isUnset(path string) bson.D                  { return hasType(path, missingOrNullTypes...) }
func isUnsetOrType(path, bsonType string) bson.D {
	return hasType(path, append([]string{bsonType}, missingOrNullTypes...)...)
}
func concatArrays(arrays ...any) bson.D { return op("$concatArrays", bson.A(arrays)) }

const removeField = "$$REMOVE"

var missingOrNullTypes = []string{"missing", "null", "undefined"}

// isValidCountExpr returns an expression that tests whether expr is a number in [0, 2^53). Expressions check types
// before use, so that one damaged document cannot fail a command that covers others.
func isValidCountExpr(expr string) bson.D {
	return and(op("$isNumber", expr), compare(expr, "$gte", 0), compare(expr, "$lt", int64(1)<<53))
}

// isTimeExpr returns an expression that tests whether expr is a Unix time in the years 1 to 9999.
func isTimeExpr(expr string) bson.D {
	return and(hasType(expr, "double", "int", "long"), compare(expr, "$gt", float64(minUnixSeconds)), compare(expr, "$lt", float64(maxUnixSeconds)))
}

// valueForExecutionExpr returns an expression for values[i], where ids[i] is the current document's _id.
func valueForExecutionExpr(ids []string, values any) bson.D {
	return op("$arrayElemAt", bson.A{literal(values), op("$indexOfArray", bson.A{literal(ids), "$_id"})})
}

func orEmptyArray(path string) bson.D { return cond(op("$isArray", path), path, bson.A{}) }

// toInt32OrInt64Expr converts n to int32 if it fits and to int64 otherwise, as drivers do.
func toInt32OrInt64Expr(n any) bson.D {
	return op("$convert", bson.D{e("input", n), e("to", "int"), e("onError", op("$toLong", n))})
}

// withoutField does what $unsetField does. MongoDB 6.0 rejects that operator under the strict Stable API.
func withoutField(field string, doc any) bson.D {
	return op("$setField", bson.D{e("field", literal(field)), e("input", doc), e("value", removeField)})
}
