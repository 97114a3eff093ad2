package codec

import (
	"maps"
	"reflect"
	"slices"
	"time"
)

// ChangesStoredValue reports whether current is another value of type t than stored. again must be the result of decoding stored into t and
// encoding it again, and current must have been through the same steps. A type that decodes an old and a new form thus equates the two.
//
// A member that again has but stored lacks belongs to a field that was added since, so it may have any value in current. stored may be nil
// if its members are unknown. If again or current is nil, the function reports no change.
func ChangesStoredValue(stored, again, current []byte, t reflect.Type) bool {
	return again != nil && current != nil && changesValue(parseTree(ToCurrentForm(stored, t)), parseTree(again), parseTree(current), t)
}

func changesValue(stored, again, current any, t reflect.Type) bool {
	if again == nil || current == nil {
		return !isNullOrEmpty(again, t) || !isNullOrEmpty(current, t)
	}
	switch again := again.(type) {
	case map[string]any:
		members, isObject := current.(map[string]any)
		return !isObject || changesMembers(stored, again, members, t)
	case []any:
		items, isArray := current.([]any)
		return !isArray || changesItems(stored, again, items, t)
	case string:
		text, isString := current.(string)
		return !isString || again != text && !isSameInstant(again, text)
	}
	return again != current
}

func changesMembers(stored any, again, current map[string]any, t reflect.Type) bool {
	storedMembers, isObject := stored.(map[string]any)
	all := maps.Clone(again)
	maps.Copy(all, current)
	for name := range all {
		before, wasPresent := again[name]
		after, isPresent := current[name]
		step, memberType := describeMember(t, name)
		isKey := step == "[]"
		if wasPresent != isPresent && (isKey || memberType == nil) { // only a known field can be omitted for being nil
			return true
		}
		storedMember, isStored := lookUpMember(storedMembers, name)
		isAdded := isObject && !isStored && wasPresent && !isKey
		if !isAdded && changesValue(storedMember, before, after, memberType) {
			return true
		}
	}
	return false
}

func changesItems(stored any, again, current []any, t reflect.Type) bool {
	if len(again) != len(current) {
		return true
	}
	storedItems, _ := stored.([]any)
	storedItems = slices.Concat(storedItems, make([]any, max(len(again)-len(storedItems), 0)))
	_, itemType := describeMember(t, "")
	for i := range again {
		if changesValue(storedItems[i], again[i], current[i], itemType) {
			return true
		}
	}
	return false
}

// isNullOrEmpty reports whether the value is null, or an empty slice or map. A pointer to an empty value differs from a nil pointer.
func isNullOrEmpty(value any, t reflect.Type) bool {
	switch value.(type) {
	case map[string]any, []any:
		return isEmpty(value) && (t == nil || t.Kind() != reflect.Pointer)
	case string:
		return value == "" && t != nil && t.Kind() == reflect.Slice // a []byte
	}
	return value == nil
}

// isSameInstant reports whether both texts are times that differ at most in their zones, which often depend on the process.
func isSameInstant(a, b string) bool {
	first, firstErr := time.Parse(time.RFC3339, a)
	second, secondErr := time.Parse(time.RFC3339, b)
	return firstErr == nil && secondErr == nil && first.Equal(second)
}
