package codec

import (
	"encoding"
	"fmt"
	"reflect"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// JSON and BSON both store a map's key as text. A key loses data if that text omits a field, or if another key has the same text.

// keysMayLoseData reports whether a map with keys of the given type needs findLossInKeys.
func keysMayLoseData(key reflect.Type) bool {
	kind := key.Kind()
	return kind == reflect.Interface || kind == reflect.Pointer || kind != reflect.String && firstMethodOf(key, textMarshalers) != nil
}

// findLossInKeys returns the reason why a key of the map m would lose data, or "". step names the key's field, if the reason is about one.
func findLossInKeys(m reflect.Value) (step, reason string) {
	if !m.CanInterface() { // an unexported embedded map, whose own methods encode it
		return "", ""
	}
	needsAddress := jsonTypeOf(m.Type()).keysNeedAddress
	seen := make(map[string]bool, m.Len())
	for key := range m.Seq() {
		if key.Kind() == reflect.Interface {
			key = key.Elem()
		} else if needsAddress {
			key = ensureAddressable(key).Addr()
		}
		value := reflect.Indirect(key)
		if value.Kind() == reflect.Struct {
			dropped := firstSetField(value, jsonTypeOf(value.Type()).fieldsDroppedFromKey)
			if dropped != nil {
				return dropped.step, dropped.reason
			}
		}
		text := keyText(key)
		if seen[text] {
			return "", fmt.Sprintf("has two keys with the text %.100q, so one entry would be lost; use strings as keys, or times in UTC", text)
		}
		seen[text] = true
	}
	return "", ""
}

// keyText returns the name that the encoder gives a key. It ignores a marshaler's error, which the encoder reports.
func keyText(key reflect.Value) string {
	value := reflect.Indirect(key)
	switch value.Kind() {
	case reflect.Invalid:
		return ""
	case reflect.String:
		return value.String()
	}
	var text []byte
	switch key := key.Interface().(type) {
	case encoding.TextAppender:
		text, _ = key.AppendText(nil)
	case encoding.TextMarshaler:
		text, _ = key.MarshalText()
	default:
		text = fmt.Appendf(nil, "%d", value)
	}
	return string(text)
}

// fieldsDroppedFromKey returns the fields that the text of a key of type st omits, because st inherits its marshaler.
func fieldsDroppedFromKey(st reflect.Type) []droppedField {
	m := firstMethodOf(st, textMarshalers)
	source, isInherited := m.inheritedBy(st)
	if !isInherited {
		return nil
	}
	dropped := fieldsBeside(source, st, m)
	if derefType(source.Type).Kind() == reflect.Struct {
		for _, f := range fieldsDroppedFromKey(derefType(source.Type)) {
			dropped = append(dropped, droppedField{slices.Concat(source.Index, f.index), "." + source.Name + f.step, f.reason})
		}
	}
	return dropped
}

// mapEncoder is the driver's encoder for maps, but rejects keys that would lose data.
type mapEncoder struct{ bson.ValueEncoder }

// EncodeValue implements bson.ValueEncoder.
func (e mapEncoder) EncodeValue(ec bson.EncodeContext, vw bson.ValueWriter, m reflect.Value) error {
	key := m.Type().Key()
	if keysMayLoseData(key) && !key.Implements(reflect.TypeFor[bson.KeyMarshaler]()) { // the driver prefers that method to MarshalText
		step, reason := findLossInKeys(m)
		if step != "" {
			reason = "has a key whose field " + step + " " + reason
		}
		if reason != "" {
			return &dataLossError{reason: reason}
		}
	}
	return e.ValueEncoder.EncodeValue(ec, vw, m)
}
