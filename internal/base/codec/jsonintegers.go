package codec

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"reflect"
	"slices"
	"strconv"
	"sync"
)

// A number literal is ambiguous if encoding/json writes it both for an integer and for a float64, as for int64(1234567890123456800) and
// float64(1234567890123456768). A decoder that fills an interface cannot tell which of the two values was stored.
//
// MarkIntegers therefore records the original type in whitespace before the JSON text, which other decoders ignore. It writes one of these
// characters, a mark, for each distinct ambiguous literal, in order. A literal without a mark, as in older data, is decoded as a float64.
const (
	integerMark = ' '
	floatMark   = '\t'
)

// MarkIntegers returns text, the JSON encoding of v, prefixed with whitespace that tells DecodeJSON which ambiguous literals are integers
// (see integerMark). Most texts have no such literal, and are returned unchanged.
func MarkIntegers(text []byte, v any) []byte { return MarkMergedIntegers(text, v, nil) }

// MarkMergedIntegers is like MarkIntegers for text that also has members of the JSON stored, which v lacks. Those keep their marks.
func MarkMergedIntegers(text []byte, v any, stored []byte) []byte {
	literals := ambiguousLiterals(text)
	if len(literals) == 0 {
		return text
	}
	own := bigNumbersOf(v)
	storedFloats := sync.OnceValue(func() map[string]bool { return literalsOfFloats(stored) })
	marks := bytes.Repeat([]byte{integerMark}, len(literals))
	for i, literal := range literals {
		// If a literal stands for both, the integer wins, because the float can be restored from it.
		if !own.integers[literal] && (own.floats[literal] || storedFloats()[literal]) {
			marks[i] = floatMark
		}
	}
	return append(bytes.TrimRight(marks, string(floatMark)), WithoutMarks(text)...)
}

// WithoutMarks returns text without leading whitespace.
func WithoutMarks(text []byte) []byte { return bytes.TrimLeft(text, jsonSpace) }

// literalsOfFloats returns the ambiguous literals of text that its marks do not declare to be integers.
func literalsOfFloats(text []byte) map[string]bool {
	isFloat := map[string]bool{}
	marks := text[:len(text)-len(WithoutMarks(text))]
	for i, literal := range ambiguousLiterals(text) {
		isFloat[literal] = i >= len(marks) || marks[i] != integerMark
	}
	return isFloat
}

const jsonSpace = " \t\r\n"

func ambiguousLiterals(text []byte) (distinct []string) {
	if !mayHaveBigInteger(text) {
		return nil
	}
	seen := map[string]bool{}
	for literal := range numberLiterals(text) {
		if !seen[literal] && isAmbiguous(literal) {
			seen[literal] = true
			distinct = append(distinct, literal)
		}
	}
	return distinct
}

// keepBigIntegers returns an option for decoding text into a t. With it, an integer beyond 2^53 that is decoded into an interface becomes
// an int64 if it fits, otherwise a uint64, and otherwise a json.Number. An ambiguous literal counts as an integer only if it is marked.
func keepBigIntegers(text []byte, t reflect.Type) jsonv2.Options {
	isFloat := literalsOfFloats(text)
	decodeNumber := func(dec *jsontext.Decoder, target any) error {
		into := reflect.ValueOf(target).Elem()
		if into.Kind() != reflect.Interface || into.NumMethod() > 0 || into.Elem().Kind() == reflect.Pointer ||
			dec.PeekKind() != jsontext.KindNumber {
			return errors.ErrUnsupported
		}
		value, err := dec.ReadValue()
		if err != nil {
			return err
		}
		number, err := parseNumber(string(value), isFloat[string(value)])
		into.Set(reflect.ValueOf(number))
		return err
	}
	if holdsTaggedUnexportedStruct(t) { // the decoder would panic when it converts that struct to an any
		return jsonv2.WithUnmarshalers(jsonv2.UnmarshalFromFunc(func(dec *jsontext.Decoder, v *any) error { return decodeNumber(dec, v) }))
	}
	return jsonv2.WithUnmarshalers(jsonv2.UnmarshalFromFunc(decodeNumber)) // a function for *any would miss "type Value any"
}

var holdsTaggedUnexportedStruct = cachedSearch(func(t reflect.Type) bool {
	return t.Kind() == reflect.Struct &&
		slices.ContainsFunc(layoutOf(t).current, func(f namedField) bool { return !t.FieldByIndex(f.index).IsExported() })
})

func parseNumber(literal string, isFloat bool) (any, error) {
	if isFloat || !isBigInteger(literal) {
		f, err := strconv.ParseFloat(literal, 64)
		if err != nil {
			return f, &json.UnmarshalTypeError{Value: "number " + literal, Type: reflect.TypeFor[float64]()}
		}
		return f, nil
	}
	if n, err := strconv.ParseInt(literal, 10, 64); err == nil {
		return n, nil
	}
	if n, err := strconv.ParseUint(literal, 10, 64); err == nil {
		return n, nil
	}
	return json.Number(literal), nil
}
