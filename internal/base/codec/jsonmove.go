package codec

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
)

// moveMembers renames, flattens or nests the members that Go 1.26 has written, so that Go 1.27 decodes them. It decides for each member
// separately, because one object can mix both forms. That happens when an older build of the user's program converts the fields that its
// struct has, and preserves the remaining members unchanged.
func (l structLayout) moveMembers(members []jsonMember) []jsonMember {
	for i := range members {
		m := members[i]
		from := l.otherOnly.named(members[i].name)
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

// accepts reports whether m can be added to an object with the given members. A struct field must be able to decode m, and that field must
// not already get its value from one of the members.
//
// Without the test decoding, a leftover member from a removed field with the same Go name, but another type, would be moved into the field
// and make the whole value fail to decode.
func (l structLayout) accepts(members []jsonMember, m jsonMember) bool {
	field := l.current.readerOf(m.name)
	isTaken := slices.ContainsFunc(members, func(other jsonMember) bool {
		return l.otherOnly.named(other.name).typ == nil && l.current.readerOf(other.name).path == field.path
	})
	return field.typ != nil && !isTaken && field.canDecode(m.value)
}

func (f namedField) canDecode(value []byte) bool {
	defer func() { _ = recover() }() // a user's UnmarshalJSON may panic on JSON that was written for another type
	field := reflect.StructField{Name: "F", Type: f.typ}
	if f.isQuoted {
		field.Tag = `json:",string"`
	}
	holder := reflect.New(reflect.StructOf([]reflect.StructField{field})).Interface()
	return json.Unmarshal(joinMembers('{', jsonMember{"F", value}), holder) == nil
}

// flatten moves the members of the nested object members[i] up into members, and returns the extended slice. Members that cannot move stay
// in the nested object. If none stays, the object's value is set to nil, so that moveMembers deletes it.
func (l structLayout) flatten(members []jsonMember, i int, from namedField) []jsonMember {
	var rest []jsonMember
	for _, m := range splitMembers(members[i].value) {
		if l.current.readerOf(m.name).overlaps(from) && l.accepts(members, m) {
			members = append(members, m)
		} else {
			rest = append(rest, m)
		}
	}
	members[i].value = nil
	if len(rest) > 0 {
		members[i].value = joinMembers('{', rest...)
	}
	return members
}

// nest moves members[i] down into a nested object, and creates that object if necessary. to is the struct field that decodes the object. A
// value that has moved is set to nil, so that moveMembers deletes it. If the field cannot accept the member, nothing changes.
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
