package monitor

import (
	"bytes"
	"encoding/json"
	"fmt"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// jsonTextOf returns the JSON text of a stored value, or nothing if the value is not JSON. It trims the leading whitespace in which the
// codec records which numbers were integers.
func jsonTextOf(v runformat.Payload) []byte {
	if v.JSON == "" && v.IsJSON {
		return bytes.TrimSpace(v.Binary)
	}
	return bytes.TrimSpace([]byte(v.JSON))
}

// bytesOf returns the JSON text of a stored value, or its raw bytes if it is not JSON. It returns nil if v holds no value.
func bytesOf(v runformat.Payload) []byte {
	if text := jsonTextOf(v); len(text) > 0 {
		return text
	}
	return v.Binary
}

// expandRunValues rewrites a run's snapshot, or a part of it, for display. The snapshot stores values such as the input as JSON text inside
// a JSON string, and the function replaces each such string with the value itself. That is easier to read, and an Options.Payload that
// redacts a field such as "password" by name would miss the field inside a string.
func expandRunValues(snapshot []byte) []byte {
	var fields map[string]json.RawMessage
	if json.Unmarshal(snapshot, &fields) != nil {
		return snapshot
	}
	for name, value := range fields {
		switch name {
		case "input", "first_input", "result", "published", "payload", "reply":
			expandRunValue(fields, name)
		case "undoing":
			fields[name] = expandRunValues(value)
		case "signals", "requests":
			var list []json.RawMessage
			if json.Unmarshal(value, &list) == nil {
				for i, element := range list {
					list[i] = expandRunValues(element)
				}
				fields[name] = marshalUnescaped(list)
			}
		}
	}
	return marshalUnescaped(fields)
}

func expandRunValue(fields map[string]json.RawMessage, name string) {
	var v runformat.Payload
	switch {
	case json.Unmarshal(fields[name], &v) != nil:
	case json.Valid(jsonTextOf(v)):
		fields[name] = jsonTextOf(v)
		if !json.Valid(fmt.Appendf(nil, "[[[%s]]]", fields[name])) {
			// Package json limits the nesting depth, and the snapshot wraps the value in up to three more levels. A value near that limit
			// would make the whole snapshot invalid.
			fields[name] = fmt.Appendf(nil, `"%d bytes, nested too deeply to be shown"`, len(fields[name]))
		}
	case v.Binary != nil: // show only the size, because Options.Payload could not redact the value in Base64
		fields[name] = fmt.Appendf(nil, `"%d bytes, encoded by Config.Codec"`, len(v.Binary))
	}
}

func marshalUnescaped(v any) []byte {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(v) // cannot fail: v holds only valid JSON
	return bytes.TrimSpace(text.Bytes())
}
