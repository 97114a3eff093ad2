package codec

import (
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
)

// decodeAs decodes text, the JSON of v, into a new value of type t, and returns a pointer to that value.
func decodeAs(t reflect.Type, text []byte, v any) (decoded any, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v", p)
		}
	}()
	decoded = reflect.New(t).Interface()
	return decoded, DecodeJSON(MarkIntegers(text, v), decoded)
}

// checkDecodes returns an *EncodeError unless text, the JSON of v, decodes into a t.
func checkDecodes(t reflect.Type, text []byte, v any) error {
	_, err := decodeAs(t, text, v)
	if err == nil {
		return nil
	}
	problem := &EncodeError{Cause: err, Reason: fmt.Sprintf("cannot be decoded into %v again: %v; "+
		"give a marshaler or unmarshaler its counterpart, use a concrete type in place of an interface, "+
		"or give an embedded field a name", t, err)}
	if typeErr, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && typeErr.Field != "" {
		problem.Path = "." + typeErr.Field
	}
	return problem
}

// pointerMarshalerLosesData reports whether v, which is not addressable and has no unmarshaler, arrives as another value because its
// marshaler is called. json.Marshal does not call that method, so its author may not expect it to mask or omit a field here.
func pointerMarshalerLosesData(v reflect.Value) bool {
	defer func() { _ = recover() }() // encoding and decoding the whole value reports a panic or an error
	text, _ := EncodeJSONUnchecked(ensureAddressable(v).Addr().Interface())
	decoded, err := decodeAs(v.Type(), text, v.Interface())
	if err != nil {
		return false
	}
	before, _ := json.Marshal(v.Interface())
	after, _ := json.Marshal(reflect.ValueOf(decoded).Elem().Interface())
	return !reflect.DeepEqual(parseTree(before), parseTree(after))
}
