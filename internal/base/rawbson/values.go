package rawbson

import (
	"fmt"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"
)

// Op returns the aggregation expression {name: arg}. It is not inlined, because inlining its hundreds of calls would add about 100 KB to
// every program.
//
//go:noinline
func Op(name string, arg any) bson.D { return bson.D{{Key: name, Value: arg}} }

// AbsentField is the name of a field that no document has.
const AbsentField = "no_such_field"

// NoChange returns an update that changes nothing, because it unsets a field that no document has. The server still waits for the update's
// write concern, so a caller can use it to wait until earlier writes are durable. Unlike a real write, it does not wait for a transaction
// that has locked the document.
func NoChange() bson.D { return Op("$unset", Op(AbsentField, "")) }

// Cond returns a $cond expression. Like Op, it is not inlined.
//
//go:noinline
func Cond(when, then, otherwise any) bson.D { return Op("$cond", bson.A{when, then, otherwise}) }

// MustMarshal encodes d, and panics if that fails.
func MustMarshal(d bson.D) bson.Raw {
	raw, err := bson.Marshal(d)
	if err != nil {
		panic(err)
	}
	return raw
}

// WholeNumber returns the value of an int32, an int64 or a double without a fraction.
func WholeNumber(v bson.RawValue) (int64, bool) {
	switch v.Type {
	case bson.TypeInt32:
		n, ok := v.Int32OK()
		return int64(n), ok
	case bson.TypeInt64:
		return v.Int64OK()
	case bson.TypeDouble:
		f, ok := v.DoubleOK()
		if !ok || f != math.Trunc(f) || math.Abs(f) >= 1<<63 {
			return 0, false
		}
		return int64(f), true
	}
	return 0, false
}

// IsMissing reports whether a field is absent, null or undefined.
func IsMissing(v bson.RawValue) bool {
	return v.Type == 0 || v.Type == bson.TypeNull || v.Type == bson.TypeUndefined
}

// LookupNested returns doc[field][name]. Unlike Raw.Lookup with two keys, it does not panic on a truncated
// subdocument.
func LookupNested(doc bson.Raw, field, name string) bson.RawValue {
	return Field(doc.Lookup(field), name)
}

// Field returns the named field of v, or the zero value if v is not a document.
func Field(v bson.RawValue, name string) bson.RawValue {
	inner, _ := v.DocumentOK()
	return inner.Lookup(name)
}

// String returns a string value, or "" for any other value.
func String(v bson.RawValue) string {
	s, _ := v.StringValueOK()
	return s
}

// StringBytes is like RawValue.StringValueOK, but does not copy the text.
func StringBytes(v bson.RawValue) (text []byte, ok bool) {
	size, rest, ok := bsoncore.ReadLength(v.Value)
	if v.Type != bson.TypeString || !ok || size < 1 || int(size) > len(rest) {
		return nil, false
	}
	return rest[:size-1], true
}

// ArrayValues returns the elements of an array, or none for any other value.
func ArrayValues(v bson.RawValue) []bson.RawValue {
	array, _ := v.ArrayOK()
	values, _ := array.Values()
	return values
}

// OptionalString returns a string value, or "" for a missing value. It returns false for any other type.
func OptionalString(v bson.RawValue) (string, bool) {
	if IsMissing(v) {
		return "", true
	}
	return v.StringValueOK()
}

// TypeName returns the name of a value's BSON type, for error messages.
func TypeName(v bson.RawValue) string {
	if v.Type == 0 {
		return "missing"
	}
	return v.Type.String()
}

// Empty is the empty BSON document.
var Empty = bson.Raw{5, 0, 0, 0, 0}

// Canonical returns a comparison key for doc. Two documents have the same key if they differ only in the order of their fields, at any
// depth.
func Canonical(doc bson.Raw) []byte {
	elements, err := doc.Elements()
	if err != nil {
		return doc
	}
	parts := make([][]byte, 0, len(elements))
	for _, e := range elements {
		parts = append(parts, elementComparisonKey(e))
	}
	slices.SortFunc(parts, slices.Compare)
	return slices.Concat(parts...)
}

func elementComparisonKey(e bson.RawElement) []byte {
	v := e.Value()
	body := v.Value
	if v.Type == bson.TypeEmbeddedDocument || v.Type == bson.TypeArray {
		body = Canonical(bson.Raw(v.Value))
	}
	head := fmt.Appendf(nil, "%d %q %d:", v.Type, e.Key(), len(body))
	return append(head, body...)
}
