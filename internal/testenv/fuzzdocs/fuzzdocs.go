// Package fuzzdocs derives fuzzing seeds from a valid BSON document by replacing its fields with values of
// other types, omitting fields, and corrupting its bytes.
package fuzzdocs

import (
	"encoding/binary"
	"math"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Values returns a value of each BSON type, plus edge cases of some types.
func Values() bson.A {
	return bson.A{
		math.NaN(), math.Inf(1), 1e300, -1.5, 4.0, "", "x", "a.b", "$where", "\xff", strings.Repeat("long", 1000),
		bson.D{}, bson.D{{Key: "$ne", Value: nil}}, bson.D{{Key: "a", Value: bson.D{{Key: "seq", Value: 1}}}}, Nested(90),
		bson.A{}, bson.A{nil, 1, "a", bson.D{}, bson.A{bson.A{}}},
		bson.Binary{Data: []byte{1, 2}}, bson.Binary{Subtype: 2, Data: []byte{1}}, bson.Undefined{}, bson.ObjectID{1, 2, 3}, true,
		bson.DateTime(0), bson.DateTime(math.MaxInt64), bson.DateTime(math.MinInt64), nil, bson.Regex{Pattern: "a", Options: "i"},
		bson.DBPointer{DB: "d", Pointer: bson.ObjectID{1}}, bson.JavaScript("f()"), bson.Symbol("s"),
		bson.CodeWithScope{Code: "f()", Scope: bson.D{}}, int32(-1), bson.Timestamp{T: 1, I: 2}, int64(math.MaxInt64), int64(math.MinInt64),
		bson.NewDecimal128(0x3040000000000000, 7), bson.MinKey{}, bson.MaxKey{},
	}
}

// Nested returns a document with the given nesting depth.
func Nested(levels int) bson.D {
	doc := bson.D{}
	for range levels {
		doc = bson.D{{Key: "n", Value: doc}}
	}
	return doc
}

// Variants returns doc, followed by copies in which one field, at any depth, is omitted or replaced by one of
// [Values].
func Variants(doc bson.D) []bson.Raw {
	all := []bson.Raw{mustMarshal(doc)}
	forEachMutation(doc, func(changed any) { all = append(all, mustMarshal(changed.(bson.D))) })
	return all
}

// Variant returns the document at index n, modulo their number, among the [Variants] of doc. Index 0 is doc
// itself.
func Variant(doc bson.D, n uint16) bson.D {
	var all []bson.D
	forEachMutation(doc, func(changed any) { all = append(all, changed.(bson.D)) })
	if i := int(n) % (len(all) + 1); i > 0 {
		return all[i-1]
	}
	return doc
}

// Encode marshals doc and panics on error.
func Encode(doc bson.D) bson.Raw { return mustMarshal(doc) }

// forEachMutation calls yield with a copy of v for each single change to one of its fields or items.
func forEachMutation(v any, yield func(any)) {
	switch v := v.(type) {
	case bson.D:
		for i, e := range v {
			with := func(value any) {
				changed := append(bson.D(nil), v...)
				changed[i].Value = value
				yield(changed)
			}
			for _, value := range Values() {
				with(value)
			}
			yield(append(append(bson.D(nil), v[:i]...), v[i+1:]...))
			forEachMutation(e.Value, with)
		}
	case bson.A:
		for i, e := range v {
			with := func(value any) {
				changed := append(bson.A(nil), v...)
				changed[i] = value
				yield(changed)
			}
			with("x")
			with(nil)
			forEachMutation(e, with)
		}
	}
}

// Broken returns corrupt encodings of doc: truncated, or with wrong length prefixes.
func Broken(doc bson.D) []bson.Raw {
	raw := mustMarshal(doc)
	all := []bson.Raw{nil, {}, raw[:4], raw[:5], raw[:len(raw)/2], raw[:len(raw)-1], append(append(bson.Raw(nil), raw...), 0)}
	for _, length := range []uint32{0, 4, 5, uint32(len(raw)) - 1, uint32(len(raw)) + 1, math.MaxInt32, math.MaxUint32} {
		all = append(all, withUint32At(raw, 0, length))
	}
	for at := 4; at+4 <= len(raw); at += 7 { // some of these offsets hit the length prefix of a string or document
		all = append(all, withUint32At(raw, at, math.MaxInt32), withUint32At(raw, at, math.MaxUint32))
	}
	return all
}

func withUint32At(raw bson.Raw, at int, value uint32) bson.Raw {
	out := append(bson.Raw(nil), raw...)
	binary.LittleEndian.PutUint32(out[at:], value)
	return out
}

func mustMarshal(doc bson.D) bson.Raw {
	raw, err := bson.Marshal(doc)
	if err != nil {
		panic(err) // seed documents contain only encodable values
	}
	return raw
}
