package codec

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
)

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
	return field.typ != nil && !isTaken && field.canDecode(m.value)
}

func (f namedField) canDecode(value []byte) bool {
	defer func() { _ = recover() }() // a user's method may panic on the value of another type
	field := reflect.StructField{Name: "F", Type: f.typ}
	if f.isQuoted {
		field.Tag = `json:",string"`
	}
	holder := reflect.New(reflect.StructOf([]reflect.StructField{field})).Interface()
	return json.Unmarshal(joinMembers('{', jsonMember{"F", value}), holder) == nil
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
