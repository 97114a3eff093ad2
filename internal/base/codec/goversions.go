package codec

import (
	"bytes"
	"cmp"
	"encoding/json"
	"reflect"
	"slices"
)

// Go 1.26 ignores the tags `json:"€"` and `json:",embed"`, and Go 1.27 obeys them. So Go 1.26 has stored a field Price with the first tag
// as "Price", which Go 1.27 would silently decode as a zero Price. To prevent that, this file converts stored JSON before it is decoded.

// ToCurrentForm converts text, the JSON of a value of type t, to the form that Go 1.27 reads. It renames or moves each member that Go 1.26
// has written under another name or at another depth. A member is left where it is if text already has a value for its field, or if the
// field cannot decode the member. No value is removed.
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
			members[i].value = convertValue(m.value, cmp.Or(layout.otherOnly.named(m.name).typ, layout.current.readerOf(m.name).typ))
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
