package jsonmerge

import (
	"reflect"
	"time"
)

// valueComparer compares Go values where they depend on the content of the text. Unlike
// reflect.DeepEqual it treats nil and empty collections as equal, and any two functions.
type valueComparer struct{ seen map[reference]bool }

// reference identifies a pointer, map or slice, so that a cycle is followed once.
type reference struct {
	typ   reflect.Type
	a, b  uintptr
	items int
}

// equalContent compares a with b, except where a differs from control, which was decoded from the same
// content. That leaves out retained input and clock readings, and nothing beside them.
func equalContent(a, control, b any) bool {
	return valueComparer{seen: map[reference]bool{}}.equal(reflect.ValueOf(a), reflect.ValueOf(control), reflect.ValueOf(b))
}

func (c valueComparer) equal(a, control, b reflect.Value) bool {
	switch {
	case !shallowEqual(a, control):
		return true
	case !shallowEqual(a, b):
		return false
	case !a.IsValid() || c.done(a, b):
		return true
	}
	equal := true
	switch a.Kind() {
	case reflect.Pointer, reflect.Interface:
		equal = c.equal(a.Elem(), control.Elem(), b.Elem())
	case reflect.Struct:
		for i := 0; equal && i < a.NumField(); i++ {
			equal = isZoneOfTime(a, i) || c.equal(a.Field(i), control.Field(i), b.Field(i))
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

// done reports whether a and b were compared before, or refer to the same memory. Such memory is not
// read, because other goroutines may be writing it.
func (c valueComparer) done(a, b reflect.Value) bool {
	if kind := a.Kind(); kind != reflect.Pointer && kind != reflect.Map && kind != reflect.Slice {
		return false
	}
	ref := reference{typ: a.Type(), a: a.Pointer(), b: b.Pointer()}
	if a.Kind() == reflect.Slice {
		ref.items = a.Len()
	}
	seen := c.seen[ref]
	c.seen[ref] = true
	return seen || ref.a == ref.b
}

// isZoneOfTime reports whether field i is the location of a time.Time, which differs for "Z" and "+00:00".
func isZoneOfTime(v reflect.Value, i int) bool {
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
