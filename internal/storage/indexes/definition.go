package indexes

import (
	"fmt"
	"math"
	"slices"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// describeDifference returns how an existing index differs from the spec, or "" if they are equivalent. The
// sparse argument says whether the index should be sparse. conflicts is true if MongoDB would refuse to
// create the required index alongside the existing one, even under another name.
func (want Spec) describeDifference(index bson.Raw, sparse bool) (reason string, conflicts bool) {
	if keys, _ := index.Lookup("key").DocumentOK(); !equalKeyPatterns(keys, rawbson.MustMarshal(want.Keys)) {
		return fmt.Sprintf("has the keys %s, expected %v", keys, rawbson.MustMarshal(want.Keys)), false
	}
	if have := isTruthy(index.Lookup("sparse")); have != sparse {
		return fmt.Sprintf("has sparse %t, expected %t", have, sparse), false
	}
	if have, _ := index.Lookup("partialFilterExpression").DocumentOK(); !want.hasPartialFilter(have) {
		return fmt.Sprintf("has the partial filter %v, expected %v", have, want.PartialFilter()), false
	}
	unwanted := func(option string) string {
		return fmt.Sprintf("has %s %s, expected none", option, index.Lookup(option))
	}
	switch {
	case isTruthy(index.Lookup("unique")):
		return unwanted("unique"), false
	case HasCollation(index):
		return unwanted("collation"), false
	case isTruthy(index.Lookup("hidden")):
		return unwanted("hidden"), true
	case !rawbson.IsMissing(index.Lookup("expireAfterSeconds")): // a value of 0 also expires documents
		return unwanted("expireAfterSeconds"), true
	}
	return "", false
}

// HasCollation reports whether an index definition or collection options specify a non-binary string
// comparison. Some MongoDB 9 releases list the binary default as the locale "simple" (SERVER-89953).
// The tests imitate that listing with a proxy; they do not run MongoDB 9.
func HasCollation(options bson.Raw) bool {
	locale, _ := rawbson.LookupNested(options, "collation", "locale").StringValueOK()
	return locale != "" && locale != "simple"
}

// equalKeyPatterns compares key patterns, in which the order of the fields matters.
func equalKeyPatterns(have, want bson.Raw) bool {
	a, _ := have.Elements()
	b, _ := want.Elements()
	return slices.EqualFunc(a, b, func(a, b bson.RawElement) bool {
		return a.Key() == b.Key() && floatOrNaN(a.Value()) == floatOrNaN(b.Value())
	})
}

// hasPartialFilter reports whether an index's partial filter, which may be empty, is equivalent to the required one.
func (want Spec) hasPartialFilter(filter bson.Raw) bool {
	if want.PartialField == "" {
		conditions, _ := filter.Elements()
		return len(conditions) == 0
	}
	if clauses, ok := lookupSoleField(filter, "$and").ArrayOK(); ok {
		clause, _ := lookupSoleField(bson.Raw(clauses), "0").DocumentOK()
		return want.hasPartialFilter(clause)
	}
	condition, _ := lookupSoleField(filter, want.PartialField).DocumentOK()
	if want.OnlyValues != nil {
		isEqual := func(have bson.RawValue, want string) bool { return rawbson.String(have) == want }
		return slices.EqualFunc(rawbson.ArrayValues(lookupSoleField(condition, "$in")), want.OnlyValues, isEqual)
	}
	if want.OnlyStrings {
		return rawbson.String(lookupSoleField(condition, "$type")) == "string"
	}
	return isTruthy(lookupSoleField(condition, "$exists"))
}

// lookupSoleField returns the value of key if that is the only key in doc, and otherwise the zero value.
func lookupSoleField(doc bson.Raw, key string) bson.RawValue {
	if elements, _ := doc.Elements(); len(elements) != 1 {
		return bson.RawValue{}
	}
	return doc.Lookup(key)
}

// isTruthy interprets an index option as the server does: true and any non-zero number are true.
func isTruthy(v bson.RawValue) bool {
	flag, _ := v.BooleanOK()
	return flag || math.Abs(floatOrNaN(v)) > 0
}

// floatOrNaN converts any BSON number to float64. Other types yield NaN, which equals nothing.
func floatOrNaN(v bson.RawValue) float64 {
	switch v.Type {
	case bson.TypeInt32, bson.TypeInt64, bson.TypeDouble:
		return v.AsFloat64()
	case bson.TypeDecimal128:
		if n, err := strconv.ParseFloat(v.Decimal128().String(), 64); err == nil {
			return n
		}
	}
	return math.NaN()
}
