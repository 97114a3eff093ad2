package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// These helpers build aggregation expressions. In filtered and mapped, "$$this" is the current element.

func e(key string, value any) bson.E               { return bson.E{Key: key, Value: value} }
func op(name string, arg any) bson.D               { return bson.D{{Key: name, Value: arg}} }
func cond(when, then, otherwise any) bson.D        { return rawbson.Cond(when, then, otherwise) }
func and(all ...any) bson.D                        { return op("$and", bson.A(all)) }
func or(all ...any) bson.D                         { return op("$or", bson.A(all)) }
func not(expr any) bson.D                          { return op("$not", bson.A{expr}) }
func compare(a any, operator string, b any) bson.D { return op(operator, bson.A{a, b}) }
func literal(v any) bson.D                         { return op("$literal", v) }
func orElse(expr, otherwise any) bson.D            { return op("$ifNull", bson.A{expr, otherwise}) }
func filtered(array, keep any) bson.D {
	return op("$filter", bson.D{e("input", array), e("cond", keep)})
}
func mapped(array, to any) bson.D { return op("$map", bson.D{e("input", array), e("in", to)}) }
func sorted(array any, by string) bson.D {
	return op("$sortArray", bson.D{e("input", array), e("sortBy", op(by, 1))})
}
func let(name string, value, in any) bson.D {
	return op("$let", bson.D{e("vars", op(name, value)), e("in", in)})
}
func hasType(path string, types ...string) bson.D { return op("$in", bson.A{op("$type", path), types}) }
func isUnset(path string) bson.D                  { return hasType(path, unsetTypes...) }
func isUnsetOrType(path, bsonType string) bson.D {
	return hasType(path, append([]string{bsonType}, unsetTypes...)...)
}
func concat(arrays ...any) bson.D { return op("$concatArrays", bson.A(arrays)) }

// remove is the expression value that makes $set omit a field.
const remove = "$$REMOVE"

// unsetTypes lists the $type results that are treated as an absent field.
var unsetTypes = []string{"missing", "null", "undefined"}

// isCounter returns an expression that tests whether expr is a number in [0, 2^53). Expressions check types
// before use, so that one damaged document cannot fail a command that covers others.
func isCounter(expr string) bson.D {
	return and(op("$isNumber", expr), compare(expr, "$gte", 0), compare(expr, "$lt", int64(1)<<53))
}

// isTime returns an expression that tests whether expr is a Unix time in the years 1 to 9999.
func isTime(expr string) bson.D {
	return and(hasType(expr, "double", "int", "long"), compare(expr, "$gt", float64(minUnixSeconds)), compare(expr, "$lt", float64(maxUnixSeconds)))
}

// orEmptyArray returns an expression for the array at path, or an empty array if the value is not an array.
func orEmptyArray(path string) bson.D { return cond(op("$isArray", path), path, bson.A{}) }

// narrowInt returns an expression that converts n to int32 if it fits and to int64 otherwise, as drivers do.
func narrowInt(n any) bson.D {
	return op("$convert", bson.D{e("input", n), e("to", "int"), e("onError", op("$toLong", n))})
}
