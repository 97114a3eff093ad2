package monitor

import (
	"bytes"
	"encoding/json"
	"fmt"
)

// runSnapshot holds the stored fields of a run that flow.Description lacks.
type runSnapshot struct {
	Input   runValue `json:"input"`
	Result  runValue `json:"result"`
	Signals []struct {
		Name    string   `json:"name"`
		Payload runValue `json:"payload"`
	} `json:"signals"`
	Calls  map[string]runCallState `json:"calls"`
	Cancel bool                    `json:"cancel"`
	Parent struct {
		Queue string `json:"queue"`
	} `json:"parent"`
}

// runCallState is the state of a call that has no checkpoint yet.
type runCallState struct {
	Signal  string `json:"signal"`
	Pending bool   `json:"pending"`
}

// awaitedSignals returns the names of the signals that the run waits for.
func (s runSnapshot) awaitedSignals() (names []string) {
	for _, call := range s.Calls {
		if call.Pending {
			names = append(names, call.Signal)
		}
	}
	return sortedSet(names)
}

// parseRunSnapshot leaves out the fields that it cannot decode. Describe reports them.
func parseRunSnapshot(data []byte) (s runSnapshot) {
	_ = json.Unmarshal(data, &s)
	return s
}

// runValue is an application's value in a run's snapshot: JSON text in a string or in base64, or the output of a custom codec.
type runValue struct {
	JSON   string `json:"json"`
	Binary []byte `json:"binary"`
	IsJSON bool   `json:"is_json"` // Binary is JSON text
}

// jsonText is empty if the value is not JSON. It omits the leading whitespace with which flow marks integers.
func (v runValue) jsonText() []byte {
	if v.JSON == "" && v.IsJSON {
		return bytes.TrimSpace(v.Binary)
	}
	return bytes.TrimSpace([]byte(v.JSON))
}

// bytes returns nil if there is no value.
func (v runValue) bytes() []byte {
	if text := v.jsonText(); len(text) > 0 {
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
	expandRunValue(fields, "result")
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
	var v runValue
	switch {
	case json.Unmarshal(fields[name], &v) != nil:
	case json.Valid(v.jsonText()):
		fields[name] = v.jsonText()
	case v.Binary != nil: // in base64, it would slip past Options.Payload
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
