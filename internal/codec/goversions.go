package codec

import (
	"bytes"
	"cmp"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
)

// Go 1.26 ignores the tags `json:"€"` and `json:",embed"`, and Go 1.27 obeys them. Each version would silently read such a field of the
// other as zero. So this file converts stored JSON to the form of the running version before it is decoded.

// DecodeJSON is like json.Unmarshal, but also reads the form that another version of Go writes.
func DecodeJSON(text []byte, v any) error {
	return json.Unmarshal(ToCurrentForm(text, reflect.TypeOf(v)), v)
}

// ToCurrentForm returns text, the JSON of a value of type t, with each struct field where this version of Go reads it. A member moves only
// if its field is otherwise absent and can decode it. No value is removed, and the JSON of a type that unmarshals itself stays as it is.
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
	case len(otherNamesOf(t)) == 0 || HasJSONUnmarshaler(reflect.PointerTo(t)):
		return value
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

// moveMembers renames, flattens or nests the members of an object that only the other version of Go reads. It decides for each field
// separately, because an older release of the user's program moves only the fields that it knows.
func (l structLayout) moveMembers(members []jsonMember) []jsonMember {
	for i := range members {
		m, from := members[i], l.otherOnly.named(members[i].name)
		switch to := l.current.first(from.overlaps); {
		case to.typ == nil:
		case to.path == from.path:
			if renamed := (jsonMember{to.name, m.value}); l.accepts(members, renamed) {
				members[i] = renamed
			}
		case strings.HasPrefix(from.path, to.path):
			l.nest(members, i, to)
		case m.value[0] == '{':
			members = l.flatten(members, i, from)
		}
	}
	return slices.DeleteFunc(members, func(m jsonMember) bool { return m.value == nil })
}

// accepts reports whether a field reads m, and none of the members. A member that does not decode belongs to an earlier field that had the
// same Go name, and must not make the whole value unreadable.
func (l structLayout) accepts(members []jsonMember, m jsonMember) bool {
	field := l.current.readerOf(m.name)
	isTaken := slices.ContainsFunc(members, func(other jsonMember) bool {
		return l.otherOnly.named(other.name).typ == nil && l.current.readerOf(other.name) == field
	})
	return field.typ != nil && !isTaken && json.Unmarshal(joinMembers('{', m), reflect.New(l.typ).Interface()) == nil
}

// flatten moves the members of the object members[i] into members. It sets that object to nil if all have moved.
func (l structLayout) flatten(members []jsonMember, i int, from namedField) []jsonMember {
	var rest []jsonMember
	for _, m := range splitMembers(members[i].value) {
		if l.current.readerOf(m.name).overlaps(from) && l.accepts(members, m) {
			members = append(members, m)
		} else {
			rest = append(rest, m)
		}
	}
	if members[i].value = nil; len(rest) > 0 {
		members[i].value = joinMembers('{', rest...)
	}
	return members
}

// nest moves members[i] into the object of the field to, and leaves a nil value in its place.
func (l structLayout) nest(members []jsonMember, i int, to namedField) {
	var inner []jsonMember
	object := indexOfMember(members, to.name)
	switch {
	case object < 0:
		object = i
	case members[object].value[0] == '{':
		inner = splitMembers(members[object].value)
	default:
		return
	}
	if indexOfMember(inner, members[i].name) >= 0 {
		return
	}
	inner = layoutOf(derefType(to.typ)).moveMembers(append(inner, members[i]))
	if nested := (jsonMember{to.name, joinMembers('{', inner...)}); l.accepts(nil, nested) {
		members[i].value = nil
		members[object] = nested
	}
}
