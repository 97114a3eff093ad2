package codec

import (
	"bytes"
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

// ToCurrentForm returns text, the JSON of a value of type t, with each struct field where this version of Go reads it. A field that is there
// already stays as it is, and so does the JSON of a type that unmarshals itself.
func ToCurrentForm(text []byte, t reflect.Type) []byte {
	if !dependsOnGoVersion(t) || !json.Valid(text) {
		return text
	}
	value := bytes.TrimLeft(text, jsonSpace)
	return slices.Concat(text[:len(text)-len(value)], convertValue(value, t)) // keeps the whitespace of MarkIntegers
}

func convertValue(value []byte, t reflect.Type) []byte {
	switch {
	case !dependsOnGoVersion(t) || HasJSONUnmarshaler(reflect.PointerTo(t)):
		return value
	case t.Kind() == reflect.Pointer:
		return convertValue(value, t.Elem())
	case t.Kind() == reflect.Struct && value[0] == '{':
		layout := layoutOf(t)
		members := layout.moveMembers(splitMembers(value))
		for i, m := range members {
			members[i].value = convertValue(m.value, layout.current.readerOf(m.name).typ)
		}
		return joinMembers('{', members)
	case t.Kind() != reflect.Struct && (value[0] == '{' || value[0] == '['):
		items := splitMembers(value)
		for i, item := range items {
			items[i].value = convertValue(item.value, t.Elem())
		}
		return joinMembers(value[0], items)
	}
	return value
}

// moveMembers renames, flattens or nests the members of an object that only the other version of Go reads.
func (l structLayout) moveMembers(members []jsonMember) (moved []jsonMember) {
	present := make(namedFields, len(members))
	for i, m := range members {
		if l.otherOnly.named(m.name).typ == nil {
			present[i] = l.current.readerOf(m.name)
		}
	}
	for _, m := range members {
		from := l.otherOnly.named(m.name)
		switch to := l.current.overlapping(from); {
		case to.typ == nil || present.overlapping(from).typ != nil:
			moved = append(moved, m)
		case to.path == from.path:
			moved = append(moved, jsonMember{to.name, m.value})
		case strings.HasPrefix(from.path, to.path):
			moved = nestMember(moved, m, to.name)
		case m.value[0] == '{':
			moved = append(moved, slices.DeleteFunc(splitMembers(convertValue(m.value, from.typ)), func(inner jsonMember) bool {
				reader := l.current.readerOf(inner.name)
				return reader.typ != nil && !reader.overlaps(from) // the member would overwrite a field that hides it
			})...)
		}
	}
	return moved
}

// nestMember adds m to the object that members has under the given name.
func nestMember(members []jsonMember, m jsonMember, name string) []jsonMember {
	i := slices.IndexFunc(members, func(outer jsonMember) bool { return outer.name == name })
	if i < 0 {
		return append(members, jsonMember{name, joinMembers('{', []jsonMember{m})})
	}
	members[i].value = joinMembers('{', append(splitMembers(members[i].value), m))
	return members
}

// jsonMember is a member of a JSON object, or an item of an array.
type jsonMember struct {
	name  string
	value json.RawMessage
}

// splitMembers parses an object or an array. The JSON is valid, so the decoder cannot fail.
func splitMembers(container []byte) (members []jsonMember) {
	decoder := json.NewDecoder(bytes.NewReader(container))
	for _, _ = decoder.Token(); decoder.More(); {
		var m jsonMember
		if container[0] == '{' {
			name, _ := decoder.Token()
			m.name, _ = name.(string)
		}
		_ = decoder.Decode(&m.value)
		members = append(members, m)
	}
	return members
}

func joinMembers(bracket byte, members []jsonMember) []byte {
	text := bytes.NewBuffer([]byte{bracket})
	names := json.NewEncoder(text)
	names.SetEscapeHTML(false)
	for i, m := range members {
		if i > 0 {
			text.WriteByte(',')
		}
		if bracket == '{' {
			_ = names.Encode(m.name)         // a string always encodes
			text.Bytes()[text.Len()-1] = ':' // replaces the encoder's newline
		}
		text.Write(m.value)
	}
	if bracket == '{' {
		return append(text.Bytes(), '}')
	}
	return append(text.Bytes(), ']')
}
