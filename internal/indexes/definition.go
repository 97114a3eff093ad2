package indexes

import (
	"fmt"
	"math"
	"slices"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// difference describes how an existing index differs from the spec, or returns "" if they are equivalent. It
// compares by meaning, because servers and tools spell the same index in several ways. conflicts is true if
// the server cannot have both, because the differing option is not part of an index's identity.
func (want Spec) difference(index bson.Raw, sparse bool) (reason string, conflicts bool) {
	if keys, _ := index.Lookup("key").DocumentOK(); !equalKeys(keys, rawbson.MustMarshal(want.Keys)) {
		return fmt.Sprintf("has the keys %s, expected %v", keys, rawbson.MustMarshal(want.Keys)), false
	}
	if have := isTrue(index.Lookup("sparse")); have != sparse {
		return fmt.Sprintf("has sparse %t, expected %t", have, sparse), false
	}
	if have, _ := index.Lookup("partialFilterExpression").DocumentOK(); !isExistsFilter(have, want.PartialField) {
		return fmt.Sprintf("has the partial filter %v, expected %v", have, want.partialFilter()), false
	}
	unwanted := func(option string) string {
		return fmt.Sprintf("has %s %s, expected none", option, index.Lookup(option))
	}
	switch {
	case isTrue(index.Lookup("unique")):
		return unwanted("unique"), false
	case HasCollation(index):
		return unwanted("collation"), false
	case isTrue(index.Lookup("hidden")):
		return unwanted("hidden"), true
	case !rawbson.IsMissing(index.Lookup("expireAfterSeconds")): // a value of 0 also expires documents
		return unwanted("expireAfterSeconds"), true
	}
	return "", false
}

// HasCollation reports whether an index definition or collection options specify a non-binary string
// comparison. Some MongoDB 9 releases list the binary default as the locale "simple" (SERVER-89953).
func HasCollation(options bson.Raw) bool {
	locale, _ := rawbson.LookupNested(options, "collation", "locale").StringValueOK()
	return locale != "" && locale != "simple"
}

// equalKeys compares key patterns, in which the order of the fields matters.
func equalKeys(have, want bson.Raw) bool {
	a, _ := have.Elements()
	b, _ := want.Elements()
	return slices.EqualFunc(a, b, func(a, b bson.RawElement) bool {
		return a.Key() == b.Key() && floatOrNaN(a.Value()) == floatOrNaN(b.Value())
	})
}

// isExistsFilter reports whether a partial filter is equivalent to {field: {$exists: true}}, or is empty if
// field is "".
func isExistsFilter(filter bson.Raw, field string) bool {
	if field == "" {
		conditions, _ := filter.Elements()
		return len(conditions) == 0
	}
	if clauses, ok := soleValue(filter, "$and").ArrayOK(); ok {
		clause, _ := soleValue(bson.Raw(clauses), "0").DocumentOK()
		return isExistsFilter(clause, field)
	}
	condition, _ := soleValue(filter, field).DocumentOK()
	return isTrue(soleValue(condition, "$exists"))
}

// soleValue returns the value of key if that is the only key in doc, and otherwise the zero value.
func soleValue(doc bson.Raw, key string) bson.RawValue {
	if elements, _ := doc.Elements(); len(elements) != 1 {
		return bson.RawValue{}
	}
	return doc.Lookup(key)
}

// isTrue reads a flag as the server does: any non-zero number is true.
func isTrue(v bson.RawValue) bool {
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
