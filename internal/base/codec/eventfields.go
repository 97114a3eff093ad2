package codec

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"fmt"
	"reflect"
	"slices"
)

// DecodeEvent is like DecodeJSON, but fails if a field seems to have been renamed, which would then be read as zero. That is so if an
// object both has a non-empty member that its struct does not read, and lacks a field that is not optional.
func DecodeEvent(text []byte, v any) error {
	if err := DecodeJSON(text, v); err != nil {
		return err
	}
	target := reflect.ValueOf(v)
	if held := target.Elem(); held.Kind() == reflect.Interface && held.Elem().Kind() == reflect.Pointer { // the decoder has filled that
		target = held.Elem()
	}
	t := target.Type()
	dec := jsontext.NewDecoder(bytes.NewBuffer(ToCurrentForm(text, t)), json.DefaultOptionsV1())
	return findRenamedField(dec, t)
}

// findRenamedField reads one value, which has been decoded into a t. So the JSON is valid, and the decoder cannot fail.
func findRenamedField(dec *jsontext.Decoder, t reflect.Type) error {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	kind := dec.PeekKind()
	isContainer := kind == jsontext.KindBeginObject || kind == jsontext.KindBeginArray
	if !isContainer || t.Kind() == reflect.Interface || jsonTypeOf(t).hasUnmarshaler { // only an unmarshaler itself knows what it reads
		return dec.SkipValue()
	}
	_, _ = dec.ReadToken()
	if t.Kind() == reflect.Struct {
		return findRenamedFieldOfStruct(dec, t)
	}
	for hasNext(dec) {
		if t.Kind() == reflect.Map {
			_ = dec.SkipValue()
		}
		if err := findRenamedField(dec, t.Elem()); err != nil {
			return err
		}
	}
	return nil
}

// hasNext reports whether the open object or array has another item. Otherwise it reads the closing bracket.
func hasNext(dec *jsontext.Decoder) bool {
	if kind := dec.PeekKind(); kind != jsontext.KindEndObject && kind != jsontext.KindEndArray && kind != jsontext.KindInvalid {
		return true
	}
	_, _ = dec.ReadToken()
	return false
}

func findRenamedFieldOfStruct(dec *jsontext.Decoder, st reflect.Type) error {
	fields := layoutOf(st).current
	isPresent := make([]bool, len(fields))
	var unread []string
	for hasNext(dec) {
		token, _ := dec.ReadToken()
		name := token.String()
		i := fields.indexOfReader(name)
		if i < 0 {
			value, _ := dec.ReadValue()
			if len(unread) < maxNamesInError && !isEmptyJSON(value) {
				unread = append(unread, name)
			}
			continue
		}
		isPresent[i] = true
		if err := findRenamedField(dec, fields[i].typ); err != nil {
			return err
		}
	}
	if len(unread) == 0 || slices.ContainsFunc(fields, func(f namedField) bool { return f.readsUnknownMembers }) {
		return nil
	}
	if missing := missingFields(st, isPresent); len(missing) > 0 {
		const format = "%s has %.80q, which %v does not read, and lacks %q, which would be zero"
		return &RenamedFieldError{fmt.Sprintf(format, describeObject(dec.StackPointer()), unread, st, missing)}
	}
	return nil
}

// RenamedFieldError is the error of DecodeEvent for text that decodes, but seems to have a field under another name.
type RenamedFieldError struct{ Cause string }

func (e *RenamedFieldError) Error() string {
	return e.Cause + "; if a field was renamed, restore its former name in its json tag; if it is new or may be absent, tag it omitzero"
}

const maxNamesInError = 5

// missingFields returns the names of the fields that are neither present nor optional.
func missingFields(st reflect.Type, isPresent []bool) (names []string) {
	for i, f := range layoutOf(st).current {
		if !isPresent[i] && !f.isOptional {
			names = append(names, f.name)
		}
	}
	if jsonTypeOf(st).hasOnlyMarshaler { // its marshaler may have written unexported fields, which nothing decodes
		for f := range st.Fields() {
			if !isJSONField(f) && isDataField(st, f) {
				names = append(names, f.Name)
			}
		}
	}
	return names[:min(len(names), maxNamesInError)]
}

func describeObject(at jsontext.Pointer) string {
	if at == "" {
		return "the payload"
	}
	return "the object at " + quotePointer(at)
}

// isEmptyJSON is isEmpty for text. It does not parse an object or an array, which may be large.
func isEmptyJSON(value jsontext.Value) bool {
	if kind := value.Kind(); kind == jsontext.KindBeginObject || kind == jsontext.KindBeginArray {
		return len(bytes.Trim(value[1:len(value)-1], jsonSpace)) == 0
	}
	return isEmpty(parseTree(value))
}
