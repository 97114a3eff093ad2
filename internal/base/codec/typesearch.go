package codec

import (
	"reflect"
	"sync"
)

// HoldsInterface reports whether a value of type t can hold an interface that a decoder may fill. If it cannot, every number in it has a
// declared type, so a decoder need not guess the type.
func HoldsInterface(t reflect.Type) bool { return holdsInterface(t) }

var holdsInterface = cachedSearch(func(t reflect.Type) bool { return t.Kind() == reflect.Interface })

// cachedSearch returns a function that reports whether a type matches, or has a part that a decoder may fill and that matches.
func cachedSearch(matches func(reflect.Type) bool) func(reflect.Type) bool {
	var cache sync.Map // reflect.Type -> bool
	return func(t reflect.Type) bool {
		found, ok := cache.Load(t)
		if !ok {
			found, _ = cache.LoadOrStore(t, searchType(t, matches, map[reflect.Type]bool{}))
		}
		return found.(bool)
	}
}

func searchType(t reflect.Type, matches func(reflect.Type) bool, visited map[reflect.Type]bool) bool {
	if visited[t] {
		return false
	}
	visited[t] = true
	if matches(t) {
		return true
	}
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return searchType(t.Elem(), matches, visited)
	case reflect.Struct:
		hasUnmarshaler := firstMethodOf(t, unmarshalers) != nil // it may fill any field
		for f := range t.Fields() {
			if (hasUnmarshaler || f.Tag.Get("json") != "-") && searchType(f.Type, matches, visited) {
				return true
			}
		}
	}
	return false
}
