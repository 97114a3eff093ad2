package monitor

import (
	"bytes"
	"encoding/json"
	"fmt"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// jsonTextOf is empty if v is not JSON. It omits the leading whitespace with which flow marks integers.
func jsonTextOf(v runformat.Payload) []byte {
	if v.JSON == "" && v.IsJSON {
		return bytes.TrimSpace(v.Binary)
	}
	return bytes.TrimSpace([]byte(v.JSON))
}

// bytesOf returns nil if v holds no value.
func bytesOf(v runformat.Payload) []byte {
	if text := jsonTextOf(v); len(text) > 0 {
		return text
	}
	return v.Binary
}

// expandRunValues replaces the JSON strings in a run's snapshot, or in a part of it, with their values. That is easier to read, and an
// Options.Payload that redacts fields by name would miss them inside a string.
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
	case v.Binary != nil: // Options.Payload could not redact it in base64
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
