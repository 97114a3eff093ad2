package codec

import (
	"bytes"
	"cmp"
	"encoding/json"
	"reflect"
	"slices"
)

// Go 1.26 ignores the tags `json:"€"` and `json:",embed"`, and Go 1.27 obeys them. So a field Price with the first tag is stored as "Price"
// by Go 1.26 and as "€" by Go 1.27, and each version would silently decode the other's JSON as a zero Price. To prevent that, this file
// converts stored JSON to the form of the running version before it is decoded.

// DecodeJSON is like json.Unmarshal, but also reads the form that another version of Go writes.
func DecodeJSON(text []byte, v any) error {
	return json.Unmarshal(ToCurrentForm(text, reflect.TypeOf(v)), v)
}

// ToCurrentForm converts text, the JSON of a value of type t, to the form that the running version of Go reads. It renames or moves each
// member that the other version has written under another name or at another depth. A member is left where it is if text already has a
// value for its field, or if the field cannot decode the member. No value is removed.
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
		layout := layoutOf(t)
		members := splitMembers(value)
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
