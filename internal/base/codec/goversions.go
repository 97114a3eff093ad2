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
	switch {
	case len(otherNamesOf(t)) == 0:
	case t.Kind() == reflect.Pointer:
		return convertValue(value, t.Elem())
	case t.Kind() == reflect.Struct && value[0] == '{':
		layout, members := layoutOf(t), splitMembers(value)
		for i, m := range members {
			members[i].value = convertValue(m.value, cmp.Or(layout.otherOnly.named(m.name), layout.current.readerOf(m.name)).typ)
		}
		return joinMembers('{', layout.moveMembers(members)...)
	case t.Kind() != reflect.Struct && (value[0] == '{' || value[0] == '['):
		items := splitMembers(value)
		for i, item := range items {
			items[i].value = convertValue(item.value, t.Elem())
		}
		return joinMembers(value[0], items...)
	}
	return value
}
