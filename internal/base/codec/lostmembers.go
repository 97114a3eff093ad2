package codec

import (
	"bytes"
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// FindLostMembers looks for data in stored JSON that the Go type t drops, such as a field that has been renamed or removed. again must be
// the result of decoding stored into t and encoding it again. The function returns the sorted paths of the members that are not empty in
// stored, but are absent from again. If either text is nil, it reports no loss.
//
// In a path, "[]" stands for any index of an array or key of a Go map. The path is thus the same for all values of the type, and does not
// reveal map keys, which may be user data.
func FindLostMembers(stored, again []byte, t reflect.Type) []string {
	if stored == nil || again == nil || bytes.Equal(bytes.TrimLeft(stored, jsonSpace), again) {
		return nil
	}
	isLost := map[string]bool{}
	findLostMembers(parseTree(ToCurrentForm(stored, t)), parseTree(again), t, nil, isLost)
	return slices.Sorted(maps.Keys(isLost))
}

func parseTree(text []byte) (tree any) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber() // a number beyond float64 would be an error
	_ = decoder.Decode(&tree)
	return tree
}

// findLostMembers adds paths to isLost. steps is the path of stored.
func findLostMembers(stored, again any, t reflect.Type, steps []string, isLost map[string]bool) {
	switch stored := stored.(type) {
	case map[string]any:
		members, _ := again.(map[string]any)
		for name := range stored {
			if isEmpty(stored[name]) {
				continue
			}
			step, memberType := describeMember(t, name)
			value, isPresent := lookUpMember(members, name)
			_, isObject := stored[name].(map[string]any)
			isOmittedStruct := isObject && step != "[]" && memberType != nil && memberType.Kind() == reflect.Struct // omitzero may omit it
			if !isPresent && !isOmittedStruct {
				isLost[strings.TrimPrefix(strings.Join(steps, "")+step, ".")] = true
				continue
			}
			findLostMembers(stored[name], value, memberType, append(steps, step), isLost)
		}
	case []any:
		items, _ := again.([]any)
		items = append(items, make([]any, max(len(stored)-len(items), 0))...)
		_, itemType := describeMember(t, "")
		for i, item := range stored {
			findLostMembers(item, items[i], itemType, append(steps, "[]"), isLost)
		}
	}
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
