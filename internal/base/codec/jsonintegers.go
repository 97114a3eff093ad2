package codec

import (
	"bytes"
	"encoding/json"
	"reflect"
	"strconv"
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

// MarkIntegers returns text, the JSON encoding of v, prefixed with whitespace that tells UnmarshalJSON which ambiguous literals are
// integers (see integerMark). Most texts have no such literal, and get no prefix.
func MarkIntegers(text []byte, v any) []byte {
	text = bytes.TrimLeft(text, jsonSpace) // a json.RawMessage may begin with whitespace
	literals := ambiguousLiterals(text)
	if len(literals) == 0 {
		return text
	}
	floats := bigNumbersOf(v).floats
	marks := bytes.Repeat([]byte{integerMark}, len(literals))
	for i, literal := range literals {
		if floats[literal] {
			marks[i] = floatMark
		}
	}
	return append(bytes.TrimRight(marks, string(floatMark)), text...)
}

const jsonSpace = " \t\r\n"

func ambiguousLiterals(text []byte) (distinct []string) {
	if !hasManyDigitsInARow(text) {
		return nil
	}
	seen := map[string]bool{}
	for number := range numberLiterals(text) {
		if literal := string(number); isAmbiguous(literal) && !seen[literal] {
			seen[literal] = true
			distinct = append(distinct, literal)
		}
	}
	return distinct
}

// UnmarshalJSON is like DecodeJSON, but does not round an integer beyond 2^53 to a float64 when it decodes the integer into an interface.
// The integer becomes an int64 if it fits, otherwise a uint64, and otherwise a json.Number. A literal that could also be the JSON of a
// float64 counts as an integer only if MarkIntegers has marked it as one.
func UnmarshalJSON(text []byte, v any) error {
	if v == nil || !HoldsInterface(reflect.TypeOf(v)) || !hasManyDigitsInARow(text) || !json.Valid(text) {
		return DecodeJSON(text, v)
	}
	decoder := json.NewDecoder(bytes.NewReader(ToCurrentForm(text, reflect.TypeOf(v))))
	decoder.UseNumber()
	err := decoder.Decode(v)
	c := numberConverter{floats: map[string]bool{}, visited: visitedRefs{}}
	marks := text[:len(text)-len(bytes.TrimLeft(text, jsonSpace))]
	for i, literal := range ambiguousLiterals(text) {
		c.floats[literal] = i >= len(marks) || marks[i] != integerMark
	}
	c.convert(reflect.ValueOf(v))
	if err != nil {
		return err
	}
	return c.err
}

// numberConverter replaces each json.Number that a json.Decoder has stored in an interface with a float64, or with an integer if the number
// is an integer beyond 2^53.
type numberConverter struct {
	floats  map[string]bool // the ambiguous literals that stand for a float64
	visited visitedRefs
	err     error
}

func (c *numberConverter) convert(v reflect.Value) {
	// Skip a type with its own UnmarshalJSON method, which may have stored a json.Number on purpose.
	if !v.IsValid() || !HoldsInterface(v.Type()) || reflect.PointerTo(v.Type()).Implements(reflect.TypeFor[json.Unmarshaler]()) {
		return
	}
	switch v.Kind() {
	case reflect.Interface:
		if held := v.Elem(); !held.IsValid() || held.Type() != reflect.TypeFor[json.Number]() {
			c.convert(held)
		} else if v.CanSet() && v.NumMethod() == 0 {
			v.Set(reflect.ValueOf(c.parseNumber(held.String())))
		}
	case reflect.Pointer:
		if c.visited.tryMarkVisited(v, 1) {
			c.convert(v.Elem())
		}
	case reflect.Struct:
		c.convertFields(v)
	case reflect.Slice, reflect.Array:
		if v.Kind() == reflect.Array || c.visited.tryMarkVisited(v, v.Len()) {
			for i := range v.Len() {
				c.convert(v.Index(i))
			}
		}
	case reflect.Map:
		if v.CanInterface() && c.visited.tryMarkVisited(v, v.Len()) {
			c.convertMapValues(v)
		}
	}
}

func (c *numberConverter) convertFields(v reflect.Value) {
	for i := range v.NumField() {
		f := v.Type().Field(i)
		value := v.Field(i)
		switch {
		case isHiddenFromJSON(f):
		case f.Anonymous && f.Type.Kind() == reflect.Struct && f.Tag.Get("json") == "":
			c.convertFields(value) // v has no UnmarshalJSON, so encoding/json has not called that of the embedded struct either
		default:
			c.convert(value)
		}
	}
}

func (c *numberConverter) convertMapValues(m reflect.Value) {
	value := reflect.New(m.Type().Elem()).Elem() // a map's own values cannot be changed in place
	for _, key := range m.MapKeys() {
		value.Set(m.MapIndex(key))
		c.convert(value)
		m.SetMapIndex(key, value)
	}
}

func (c *numberConverter) parseNumber(literal string) any {
	if !isBigInteger(literal) || c.floats[literal] {
		f, err := strconv.ParseFloat(literal, 64)
		if err != nil {
			c.err = &json.UnmarshalTypeError{Value: "number " + literal, Type: reflect.TypeFor[float64]()}
		}
		return f
	}
	if n, err := strconv.ParseInt(literal, 10, 64); err == nil {
		return n
	}
	if n, err := strconv.ParseUint(literal, 10, 64); err == nil {
		return n
	}
	return json.Number(literal)
}
