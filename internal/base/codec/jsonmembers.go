package codec

import (
	"bytes"
	"encoding/json"
	"slices"
)

// jsonMember is a member of a JSON object, or an item of an array.
type jsonMember struct {
	name  string
	value json.RawMessage
}

func indexOfMember(members []jsonMember, name string) int {
	return slices.IndexFunc(members, func(m jsonMember) bool { return m.name == name })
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

func joinMembers(bracket byte, members ...jsonMember) []byte {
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
