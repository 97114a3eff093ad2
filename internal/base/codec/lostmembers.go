package codec

import (
	"bytes"
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// FindLostMember looks for data in stored JSON that the Go type t drops, such as a field that has been renamed or removed. again must be
// the result of decoding stored into t and encoding it again. The function returns the path of a member that is not empty in stored, but is
// absent from again. If either text is nil, it reports no loss.
//
// In the path, "[]" stands for any index of an array or key of a Go map. The path is thus the same for all values of the type, and does not
// reveal map keys, which may be user data.
func FindLostMember(stored, again []byte, t reflect.Type) (path string, isLost bool) {
	if stored == nil || again == nil || bytes.Equal(bytes.TrimLeft(stored, jsonSpace), again) {
		return "", false
	}
	steps, isLost := findLostMember(parseTree(ToCurrentForm(stored, t)), parseTree(again), t)
	slices.Reverse(steps)
	return strings.TrimPrefix(strings.Join(steps, ""), "."), isLost
}

func parseTree(text []byte) (tree any) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber() // a number beyond float64 would be an error
	_ = decoder.Decode(&tree)
	return tree
}

// findLostMember returns the steps of a path, the last one first, as findNumber does.
func findLostMember(stored, again any, t reflect.Type) (steps []string, isLost bool) {
	switch stored := stored.(type) {
	case map[string]any:
		members, _ := again.(map[string]any)
		for _, name := range slices.Sorted(maps.Keys(stored)) {
			if isEmpty(stored[name]) {
				continue
			}
			step, memberType := describeMember(t, name)
			value, isPresent := lookUpMember(members, name)
			_, isObject := stored[name].(map[string]any)
			isOmittedStruct := isObject && step != "[]" && memberType != nil && memberType.Kind() == reflect.Struct // omitzero may omit it
			if !isPresent && !isOmittedStruct {
				return []string{step}, true
			}
			if steps, isLost = findLostMember(stored[name], value, memberType); isLost {
				return append(steps, step), true
			}
		}
	case []any:
		items, _ := again.([]any)
		items = append(items, make([]any, max(len(stored)-len(items), 0))...)
		_, itemType := describeMember(t, "")
		for i, item := range stored {
			if steps, isLost = findLostMember(item, items[i], itemType); isLost {
				return append(steps, "[]"), true
			}
		}
	}
	return nil, false
}

// describeMember returns the path segment (".name" or "[]") and the Go type of the named member of type t. A nil t or memberType means that
// the type is unknown.
func describeMember(t reflect.Type, name string) (step string, memberType reflect.Type) {
	if t != nil {
		t = derefType(t)
		switch t.Kind() {
		case reflect.Map, reflect.Slice, reflect.Array:
			return "[]", t.Elem()
		case reflect.Struct:
			memberType = layoutOf(t).current.readerOf(name).typ
		default:
		}
	}
	return "." + name, memberType
}

// lookUpMember prefers the exact name, and otherwise ignores case, as encoding/json does.
func lookUpMember(members map[string]any, name string) (any, bool) {
	if value, ok := members[name]; ok {
		return value, true
	}
	for other, value := range members {
		if strings.EqualFold(other, name) {
			return value, true
		}
	}
	return nil, false
}

// isEmpty reports whether omitempty would omit the value, or it is a zero time.Time. An object of empty members is not empty, because it
// may be a map whose keys matter.
func isEmpty(value any) bool {
	switch value := value.(type) {
	case map[string]any:
		return len(value) == 0
	case []any:
		return len(value) == 0
	case json.Number:
		number, err := value.Float64()
		return number == 0 && err == nil
	}
	return value == nil || value == false || value == "" || value == "0001-01-01T00:00:00Z"
}
