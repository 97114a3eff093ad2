package jsonmerge

import (
	"reflect"
	"time"
)

// valueComparer compares decoded Go values. Unlike reflect.DeepEqual, it treats a nil collection as equal to
// an empty one, and all non-nil functions as equal.
type valueComparer struct{ seen map[visitedPair]bool }

// visitedPair identifies two pointers, maps or slices already compared, so that cycles terminate.
type visitedPair struct {
	typ          reflect.Type
	addrA, addrB uintptr
	sliceLen     int
}

// equalIgnoringNondeterministicFields reports whether two values decoded from JSON are equal, apart from
// fields that differ on every decoding, such as the current time. To reveal those fields, control must be
// decoded from the same JSON as the first value.
func equalIgnoringNondeterministicFields(a, control, b any) bool {
	return valueComparer{seen: map[visitedPair]bool{}}.equalWhereDeterministic(reflect.ValueOf(a), reflect.ValueOf(control), reflect.ValueOf(b))
}

func (c valueComparer) equalWhereDeterministic(a, aDecodedAgain, b reflect.Value) bool {
	switch {
	case !shallowEqual(a, aDecodedAgain):
		return true
	case !shallowEqual(a, b):
		return false
	case !a.IsValid() || c.isAlreadyComparedOrSamePointer(a, b):
		return true
	}
	equal := true
	switch a.Kind() {
	case reflect.Pointer, reflect.Interface:
		equal = c.equalWhereDeterministic(a.Elem(), aDecodedAgain.Elem(), b.Elem())
	case reflect.Struct:
		for i := 0; equal && i < a.NumField(); i++ {
			equal = isTimeLocationField(a, i) || c.equalWhereDeterministic(a.Field(i), aDecodedAgain.Field(i), b.Field(i))
		}
	case reflect.Slice, reflect.Array:
		for i := 0; equal && i < a.Len(); i++ {
			equal = c.equalWhereDeterministic(a.Index(i), aDecodedAgain.Index(i), b.Index(i))
		}
	case reflect.Map:
		for entries := a.MapRange(); equal && entries.Next(); {
			equal = c.equalWhereDeterministic(entries.Value(), aDecodedAgain.MapIndex(entries.Key()), b.MapIndex(entries.Key()))
		}
	default:
	}
	return equal
}

// isAlreadyComparedOrSamePointer reports whether two pointers, maps or slices need no comparison, because they were compared
// before or share memory. It marks them as compared. Shared memory must not be read, because other goroutines
// may be writing to it.
func (c valueComparer) isAlreadyComparedOrSamePointer(a, b reflect.Value) bool {
	if kind := a.Kind(); kind != reflect.Pointer && kind != reflect.Map && kind != reflect.Slice {
		return false
	}
	ref := visitedPair{typ: a.Type(), addrA: a.Pointer(), addrB: b.Pointer()}
	if a.Kind() == reflect.Slice {
		ref.sliceLen = a.Len()
	}
	seen := c.seen[ref]
	c.seen[ref] = true
	return seen || ref.addrA == ref.addrB
}

// isTimeLocationField reports whether field i of v is the location pointer of a time.Time. Comparisons skip
// that field, because "Z" and "+00:00" mean the same but decode to different locations.
func isTimeLocationField(v reflect.Value, i int) bool {
	return v.Type() == reflect.TypeFor[time.Time]() && v.Field(i).Kind() == reflect.Pointer
}

// shallowEqual compares two values without their elements and fields.
func shallowEqual(a, b reflect.Value) bool {
	if !a.IsValid() || !b.IsValid() {
		return a.IsValid() == b.IsValid()
	}
	if a.Type() != b.Type() {
		return false
	}
	switch a.Kind() {
	case reflect.Struct, reflect.Array:
		return true
	case reflect.Slice, reflect.Map:
		return a.Len() == b.Len()
	case reflect.Pointer, reflect.Interface, reflect.Func:
		return a.IsNil() == b.IsNil()
	default:
		return a.Equal(b)
	}
}
