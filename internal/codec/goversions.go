package codec

import (
	"bytes"
	"cmp"
	"encoding/json"
	"reflect"
	"slices"
)

// Go 1.26 ignores the tags `json:"€"` and `json:",embed"`, and Go 1.27 obeys them. Each version would silently read such a field of the
// other as zero. So this file converts stored JSON to the form of the running version before it is decoded.

// DecodeJSON is like json.Unmarshal, but also reads the form that another version of Go writes.
func DecodeJSON(text []byte, v any) error {
	return json.Unmarshal(ToCurrentForm(text, reflect.TypeOf(v)), v)
}

// ToCurrentForm returns text, the JSON of a value of type t, with each struct field where this version of Go reads it. A member moves only
// if its field is otherwise absent and can decode it. No value is removed.
func ToCurrentForm(text []byte, t reflect.Type) []byte {
	mayHaveName := func(name string) bool {
		return bytes.Contains(text, []byte(`"`+name+`"`)) || bytes.Contains(text, []byte(`\u`))
	}
	if !slices.ContainsFunc(otherNamesOf(t), mayHaveName) || !json.Valid(text) {
		return text
	}
	return convertValue(bytes.TrimLeft(text, jsonSpace), t)
}

func convertValue(value []byte, t reflect.Type) []byte {
	converted := editValue(value, t, convertValue, structLayout.moveMembers)
	if bytes.Equal(converted, value) || !HasJSONUnmarshaler(reflect.PointerTo(t)) {
		return converted
	}
	// Most UnmarshalJSON methods pass the text on to encoding/json. But a method may read the members where they are, and would then miss them.
	if decodeOrNil(converted, t) == nil || !reflect.DeepEqual(decodeOrNil(value, t), decodeOrNil(withoutOtherNames(value, t), t)) {
		return value
	}
	return converted
}

func withoutOtherNames(value []byte, t reflect.Type) []byte {
	return editValue(value, t, withoutOtherNames, func(l structLayout, members []jsonMember) []jsonMember {
		return slices.DeleteFunc(members, func(m jsonMember) bool { return l.otherOnly.named(m.name).typ != nil })
	})
}

// decodeOrNil returns a pointer to the decoded value, or nil if decoding fails. A user's method may panic on an altered text.
func decodeOrNil(value []byte, t reflect.Type) any {
	defer func() { _ = recover() }()
	if decoded := reflect.New(t).Interface(); json.Unmarshal(value, decoded) == nil {
		return decoded
	}
	return nil
}

// editValue applies editPart to each value within value and, if t is a struct, then applies editMembers.
func editValue(
	value []byte, t reflect.Type, editPart func([]byte, reflect.Type) []byte, editMembers func(structLayout, []jsonMember) []jsonMember,
) []byte {
	switch {
	case len(otherNamesOf(t)) == 0:
	case t.Kind() == reflect.Pointer:
		return editPart(value, t.Elem())
	case t.Kind() == reflect.Struct && value[0] == '{':
		layout, members := layoutOf(t), splitMembers(value)
		for i, m := range members {
			members[i].value = editPart(m.value, cmp.Or(layout.otherOnly.named(m.name), layout.current.readerOf(m.name)).typ)
		}
		return joinMembers('{', editMembers(layout, members)...)
	case t.Kind() != reflect.Struct && (value[0] == '{' || value[0] == '['):
		items := splitMembers(value)
		for i, item := range items {
			items[i].value = editPart(item.value, t.Elem())
		}
		return joinMembers(value[0], items...)
	}
	return value
}
