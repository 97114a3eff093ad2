// Package rawbson reads and writes raw BSON without reflection. It complements the driver's package bsoncore. The driver makes no
// compatibility promise for bsoncore, so use only the bsoncore functions that append and read values.
package rawbson

import (
	"encoding/binary"
	"iter"
	"math"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"
)

// EndDocument closes the document that starts at offset start.
func EndDocument(dst []byte, start int32) bson.Raw {
	dst, _ = bsoncore.AppendDocumentEnd(dst, start) // fails only if start is invalid
	return dst
}

// AppendDocument appends a subdocument under key. body appends its fields.
func AppendDocument(dst []byte, key string, body func([]byte) []byte) []byte {
	start, dst := bsoncore.AppendDocumentElementStart(dst, key)
	return EndDocument(body(dst), start)
}

// AppendArray appends an array under key. body appends its elements.
func AppendArray(dst []byte, key string, body func([]byte) []byte) []byte {
	start, dst := bsoncore.AppendArrayElementStart(dst, key)
	return EndDocument(body(dst), start)
}

// AppendEmptyArray appends an empty array under key.
func AppendEmptyArray(dst []byte, key string) []byte {
	return AppendArray(dst, key, func(dst []byte) []byte { return dst })
}

// AppendNonEmptyDocument is like AppendDocument, but appends nothing if body adds no fields.
func AppendNonEmptyDocument(dst []byte, key string, body func([]byte) []byte) []byte {
	before := len(dst)
	start, dst := bsoncore.AppendDocumentElementStart(dst, key)
	empty := len(dst)
	dst = body(dst)
	if len(dst) == empty {
		return dst[:before]
	}
	return EndDocument(dst, start)
}

// AppendEach appends the operand of a $push that adds several items: key: {$each: [...]}. If keep is
// positive, it adds a $slice that trims the stored array to its last keep items.
func AppendEach(dst []byte, key string, keep int, items func([]byte) []byte) []byte {
	return AppendDocument(dst, key, func(dst []byte) []byte {
		dst = AppendArray(dst, "$each", items)
		if keep > 0 {
			dst = AppendInt(dst, "$slice", -int64(keep))
		}
		return dst
	})
}

// AppendInt appends n as an int32 if it fits and otherwise as an int64, as other drivers do.
func AppendInt(dst []byte, key string, n int64) []byte {
	if n >= math.MinInt32 && n <= math.MaxInt32 {
		return bsoncore.AppendInt32Element(dst, key, int32(n))
	}
	return bsoncore.AppendInt64Element(dst, key, n)
}

// AppendStringBytes appends text as a BSON string, without an intermediate copy.
func AppendStringBytes(dst []byte, key string, text []byte) []byte {
	dst = bsoncore.AppendHeader(dst, bsoncore.TypeString, key)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(text)+1))
	return append(append(dst, text...), 0)
}

// AppendStringOrNull appends s as a BSON string, or null if s is empty.
func AppendStringOrNull(dst []byte, key, s string) []byte {
	if s == "" {
		return bsoncore.AppendNullElement(dst, key)
	}
	return bsoncore.AppendStringElement(dst, key, s)
}

// AppendFieldsExcept appends all fields of doc except the one named skip.
func AppendFieldsExcept(dst []byte, doc bson.Raw, skip string) []byte {
	for e := range Elements(doc) {
		if e.Key() != skip {
			dst = append(dst, e...)
		}
	}
	return dst
}

// Elements iterates over a document's elements without allocating a slice. It stops at the first malformed
// element.
func Elements(doc bson.Raw) iter.Seq[bson.RawElement] {
	return func(yield func(bson.RawElement) bool) {
		if len(doc) < len(Empty) {
			return
		}
		rest := doc[4 : len(doc)-1]
		for len(rest) > 0 {
			e, after, ok := bsoncore.ReadElement(rest)
			if !ok || !yield(bson.RawElement(e)) {
				return
			}
			rest = after
		}
	}
}

// ArrayKey returns the BSON key of the array element at index i.
func ArrayKey(i int) string { return strconv.Itoa(i) }
