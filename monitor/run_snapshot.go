package monitor

import (
	"bytes"
	"encoding/json"
	"fmt"

	"github.com/execstore/mongostore/internal/runformat"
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

// expandRunValues replaces the JSON strings in a run's snapshot with their values. That is easier to read, and an
// Options.Payload that redacts fields by name would miss them inside a string.
func expandRunValues(snapshot []byte) []byte {
	var fields map[string]json.RawMessage
	if json.Unmarshal(snapshot, &fields) != nil {
		return snapshot
	}
	expandRunValue(fields, "input")
	expandRunValue(fields, "first_input")
	expandRunValue(fields, "result")
	if undoing, ok := fields["undoing"]; ok {
		fields["undoing"] = expandRunValues(undoing)
	}
	var signals []map[string]json.RawMessage
	if json.Unmarshal(fields["signals"], &signals) == nil {
		for _, signal := range signals {
			expandRunValue(signal, "payload")
		}
		fields["signals"] = marshalUnescaped(signals)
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
