package codec

import (
	"bytes"
	"fmt"
	"reflect"
	"strconv"
)

// The checks in this file decode a part of a value, because its type alone does not show that it arrives. They return false for a loss.

// checkReadsOwnJSON checks a value whose marshaler and unmarshaler may not match.
func (in *inspection) checkReadsOwnJSON(v reflect.Value, t *jsonType) bool {
	if !v.CanInterface() {
		return true
	}
	const remedy = "give it a matching MarshalJSON and UnmarshalJSON, or matching text methods"
	original := ensureAddressable(v)
	decoded, err := roundTrip(original)
	switch {
	case err != nil:
		return in.lose("has type %v, which does not decode its own JSON (%v); %s", v.Type(), err, remedy)
	case !t.hasUnmarshaler && !hasSameContents(original, decoded): // an unmarshaler is responsible for its result
		return in.lose("has type %v, which decodes its own JSON to another value; %s", v.Type(), remedy)
	}
	return true
}

func (in *inspection) checkReadsOwnKeys(m reflect.Value) bool {
	keys := reflect.MakeMap(reflect.MapOf(m.Type().Key(), reflect.TypeFor[bool]()))
	for key := range m.Seq() {
		keys.SetMapIndex(key, reflect.ValueOf(true))
	}
	decoded, err := roundTrip(ensureAddressable(keys))
	if err != nil || !reflect.DeepEqual(keys.Interface(), decoded.Interface()) {
		return in.lose("has keys of type %v that do not decode to the same keys; use strings or integers, or a type that is no string "+
			"and has both MarshalText and UnmarshalText", m.Type().Key())
	}
	return true
}

// roundTrip encodes the addressable value v, and decodes it into a new value.
func roundTrip(v reflect.Value) (decoded reflect.Value, err error) {
	text, err := marshalWithPointerMethods(v)
	if err != nil {
		return v, nil // encoding the whole value reports that
	}
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v", p)
		}
	}()
	decoded = reflect.New(v.Type()).Elem()
	return decoded, DecodeJSON(MarkIntegers(text, v.Addr().Interface()), decoded.Addr().Interface())
}

// hasSameContents compares two values of a type that has only a marshaler. It compares the JSON of their parts, because even a whole value
// can differ in Go after decoding, as a time does in its monotonic clock.
func hasSameContents(a, b reflect.Value) bool {
	switch t := a.Type(); t.Kind() {
	case reflect.Struct:
		for _, f := range fieldsWithoutMember(t) {
			if value, err := a.FieldByIndexErr(f.index); err == nil && holdsData(value) {
				return false
			}
		}
		for _, f := range layoutOf(t).current {
			x, errX := a.FieldByIndexErr(f.index)
			y, errY := b.FieldByIndexErr(f.index)
			if errX == nil && holdsData(x) && (errY != nil || !hasSameJSON(x, y)) {
				return false
			}
		}
		return true
	case reflect.Slice:
		plain := reflect.SliceOf(t.Elem())
		return a.Len()+b.Len() == 0 || hasSameJSON(a.Convert(plain), b.Convert(plain))
	case reflect.Map:
		plain := reflect.MapOf(t.Key(), t.Elem())
		return a.Len()+b.Len() == 0 || hasSameJSON(a.Convert(plain), b.Convert(plain))
	}
	return reflect.DeepEqual(a.Interface(), b.Interface())
}

func hasSameJSON(a, b reflect.Value) bool {
	if !a.CanInterface() { // an embedded unexported struct with a name in its tag
		return reflect.Indirect(b).IsValid() && hasSameContents(reflect.Indirect(a), reflect.Indirect(b))
	}
	x, _ := marshalWithPointerMethods(ensureAddressable(a))
	y, _ := marshalWithPointerMethods(ensureAddressable(b))
	return bytes.Equal(x, y)
}

// isRoundedInInterface reports whether DecodeJSON changes the value of a number that it decodes into an interface.
func isRoundedInInterface(literal string) bool {
	f, err := strconv.ParseFloat(literal, 64)
	return literal != "" && !isBigInteger(literal) && (err != nil || !equalNumbers(literal, strconv.FormatFloat(f, 'g', -1, 64)))
}
