package jsonmerge

import (
	"reflect"
	"time"
)

// valueComparer compares decoded Go values. Unlike reflect.DeepEqual, it treats nil and empty collections as
// equal, and also any two non-nil functions.
type valueComparer struct{ seen map[visit]bool }

// visit identifies a compared pair of pointers, maps or slices, so that cycles terminate.
type visit struct {
	typ    reflect.Type
	a, b   uintptr
	length int
}

// equalContent reports whether a equals b, ignoring the parts in which a differs from control, a second
// decoding of the same content. This ignores only retained raw input and clock readings.
func equalContent(a, control, b any) bool {
	return valueComparer{seen: map[visit]bool{}}.equal(reflect.ValueOf(a), reflect.ValueOf(control), reflect.ValueOf(b))
}

func (c valueComparer) equal(a, control, b reflect.Value) bool {
	switch {
	case !shallowEqual(a, control):
		return true
	case !shallowEqual(a, b):
		return false
	case !a.IsValid() || c.skipVisited(a, b):
		return true
	}
	equal := true
	switch a.Kind() {
	case reflect.Pointer, reflect.Interface:
		equal = c.equal(a.Elem(), control.Elem(), b.Elem())
	case reflect.Struct:
		for i := 0; equal && i < a.NumField(); i++ {
			equal = isTimeLocationField(a, i) || c.equal(a.Field(i), control.Field(i), b.Field(i))
		}
	case reflect.Slice, reflect.Array:
		for i := 0; equal && i < a.Len(); i++ {
			equal = c.equal(a.Index(i), control.Index(i), b.Index(i))
		}
	case reflect.Map:
		for entries := a.MapRange(); equal && entries.Next(); {
			equal = c.equal(entries.Value(), control.MapIndex(entries.Key()), b.MapIndex(entries.Key()))
		}
	default:
	}
	return equal
}

// skipVisited records the pair a, b and reports whether it was already compared or refers to the same memory.
// Shared memory is not read, because other goroutines may be writing to it.
func (c valueComparer) skipVisited(a, b reflect.Value) bool {
	if kind := a.Kind(); kind != reflect.Pointer && kind != reflect.Map && kind != reflect.Slice {
		return false
	}
	ref := visit{typ: a.Type(), a: a.Pointer(), b: b.Pointer()}
	if a.Kind() == reflect.Slice {
		ref.length = a.Len()
	}
	seen := c.seen[ref]
	c.seen[ref] = true
	return seen || ref.a == ref.b
}

// isTimeLocationField reports whether field i is the location of a time.Time, which differs for "Z" and "+00:00".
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
